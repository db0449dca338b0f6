"""Tests what is shipped: builds the wheel from the source archive, installs it in an empty environment, and uses it.

    python -m tests.release.wheel
    python -m tests.release.wheel --versions lowest

``installed.py`` runs in a temporary folder, so it finds neither the source nor a development tool.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
EXTRAS = ("tb", "plot", "dashboard", "video", "onnx")
LIMIT_S = 3600  # An installation may download PyTorch with CUDA.


def lowest_versions() -> str:
    """Returns constraints that pin every direct dependency to its lower bound."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    extras = [requirement for name in EXTRAS for requirement in project["optional-dependencies"][name]]
    return "\n".join(requirement.replace(">=", "==") for requirement in [*project["dependencies"], *extras])


def run(*command: str | Path, cwd: Path) -> None:
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    environment["XDG_STATE_HOME"] = str(cwd / "state")
    subprocess.run(command, cwd=cwd, env=environment, check=True, timeout=LIMIT_S)


def check(versions: str, folder: Path) -> None:
    run(sys.executable, "-m", "build", "--quiet", "--outdir", "dist", ROOT, cwd=folder)
    (wheel,) = folder.glob("dist/*.whl")
    constraints = folder / "constraints.txt"
    constraints.write_text(lowest_versions() if versions == "lowest" else (ROOT / "constraints.txt").read_text())

    run(sys.executable, "-m", "venv", "venv", cwd=folder)
    installed_python = folder / "venv/bin/python"
    install = ["-m", "pip", "install", "--quiet", "--no-compile", "--disable-pip-version-check", "-c", str(constraints)]
    run(installed_python, *install, f"{wheel}[{','.join(EXTRAS)}]", cwd=folder)

    shutil.copy(Path(__file__).with_name("installed.py"), folder)
    run(installed_python, "-X", "faulthandler", "installed.py", cwd=folder)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--versions", choices=("tested", "lowest"), default="tested", help="of the dependencies")
    options = parser.parse_args()
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # Otherwise every process would compile PyTorch again.
    with tempfile.TemporaryDirectory(prefix="zpala-wheel-") as folder:
        check(options.versions, Path(folder))


if __name__ == "__main__":
    main()
