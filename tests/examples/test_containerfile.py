"""The image of the examples has all files of the package."""

import os
import re
import subprocess
from pathlib import Path

import pytest

from tests.end_to_end.processes import ZPALA
from tests.waiting import LIMIT_S

ROOT = Path(__file__).resolve().parents[2]
EXAMPLES = ROOT / "examples"

pytestmark = pytest.mark.slow


def test_the_image_gets_all_files_that_the_package_needs(tmp_path: Path) -> None:
    """Installs what examples/Containerfile copies, in a folder without the rest of the repository."""
    for files, target in re.findall(r"^COPY (.+) /src/(\S*)$", (EXAMPLES / "Containerfile").read_text(), re.MULTILINE):
        subprocess.run(["mkdir", "-p", tmp_path / "src"], check=True)
        subprocess.run(["cp", "-r", *files.split(), tmp_path / "src" / target], cwd=ROOT, check=True)
    install = ("-m", "pip", "install", "--no-deps", "--target", "site", "./src")
    subprocess.run([ZPALA[0], *install], cwd=tmp_path, timeout=LIMIT_S, check=True)
    command = (
        "-P",
        "-c",
        "from zpala.transport.topology_files import load_topology; print(load_topology('ring', 4).name)",
    )
    done = subprocess.run(
        [ZPALA[0], *command], cwd=tmp_path, env={**os.environ, "PYTHONPATH": "site"}, capture_output=True, text=True
    )
    assert "ring" in done.stdout, done.stderr
