"""The version of zpala."""

import functools
import hashlib
from pathlib import Path

__version__ = "0.7.0"


@functools.cache
def exact_version() -> str:
    """Returns the version with a digest of zpala's code, such as "0.7.0+3fa4b2c81d07".

    It tells two commits apart, and is equal for a checkout and for the wheel that is built from it.
    """
    package = Path(__file__).parent
    digest = hashlib.sha256()
    for name in sorted(file.relative_to(package).as_posix() for file in package.rglob("*.py")):
        # Skip the topologies, which only the wheel has inside the package, and the hidden files of editors.
        if not name.startswith("topologies/") and "/." not in f"/{name}":
            digest.update(name.encode() + (package / name).read_bytes().replace(b"\r\n", b"\n"))
    return f"{__version__}+{digest.hexdigest()[:12]}"
