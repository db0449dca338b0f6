"""The version that nodes and machines compare."""

import runpy
import shutil
from pathlib import Path

from zpala import version


def test_the_exact_version_changes_with_the_code_and_not_with_its_place(tmp_path: Path) -> None:
    package = shutil.copytree(
        Path(version.__file__).parent, tmp_path / "zpala", ignore=shutil.ignore_patterns("__pycache__")
    )

    def version_of_the_copy() -> str:
        return str(runpy.run_path(str(package / "version.py"))["exact_version"]())

    (package / "topologies").mkdir()  # as in the wheel
    (package / "topologies/ring.py").touch()
    assert version_of_the_copy() == version.exact_version()
    with (package / "gossip/mixing.py").open("a") as file:
        file.write("\n")
    assert version_of_the_copy() != version.exact_version()
