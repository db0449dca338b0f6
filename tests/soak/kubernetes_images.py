"""Builds the images for ``tests.soak.kubernetes`` without a container registry.

buildah runs examples/Containerfile unchanged, but on a substitute for its base image. The substitute has hardly any
files: this machine's /usr, Python and installed packages are mounted into it, during the build and in each container.
So pip installs only zpala, and PyTorch is never copied. This doesn't test the real base image, or the download of the
dependencies.
"""

import importlib.util
import os
import shutil
import sys
import sysconfig
import tomllib
import venv
from pathlib import Path

from tests.faults.namespaces import run

ROOT = Path(__file__).resolve().parents[2]
IMAGE = "localhost/zpala"
TAG = "latest"
PYTHON = Path("/opt/python")
PACKAGES = Path("/opt/site-packages")  # With another name, zpala would take these packages for the code of the user.


def mounts() -> dict[Path, Path]:
    """Returns the folders of this machine that the image needs, by their paths in a container."""
    torch = importlib.util.find_spec("torch")
    assert torch is not None
    assert torch.origin is not None
    interpreter = Path(sys.base_prefix)
    return {Path("/usr"): Path("/usr"), interpreter: interpreter, PACKAGES: Path(torch.origin).parents[1]}


def build_images(folder: Path) -> list[Path]:
    """Builds the images of zpala and of Kubernetes' pause container in ``folder``, and returns their archives."""
    buildah = ("buildah", f"--root={folder}/storage", f"--runroot={folder}/state", "--storage-driver=vfs")

    def commit(name: str, files: Path, *settings: str) -> None:
        container = run(*buildah, "from", "scratch").strip()
        run(*buildah, "copy", container, str(files), "/")
        run(*buildah, "config", *settings, container)
        run(*buildah, "commit", container, name)

    busybox = shutil.which("busybox")
    assert busybox is not None
    commit("localhost/pause", Path(busybox), "--entrypoint", '["/busybox", "sleep", "inf"]')
    variables = (f"PATH={PYTHON}/bin:/usr/sbin:/usr/bin", "PIP_NO_INDEX=1", "PIP_FIND_LINKS=/opt/wheels")
    commit("localhost/base", _write_base(folder / "base"), *(f"--env={variable}" for variable in variables))

    volumes = [f"--volume={source}:{target}:ro" for target, source in mounts().items()]
    options = ("--from=localhost/base", "--pull-never", "--isolation=chroot", f"--tag={IMAGE}:{TAG}")
    run(*buildah, "build", *options, *volumes, f"--file={ROOT}/examples/Containerfile", str(ROOT))

    archives = {"localhost/pause:latest": folder / "pause.tar", f"{IMAGE}:{TAG}": folder / "zpala.tar"}
    for name, archive in archives.items():
        run(*buildah, "push", name, f"docker-archive:{archive}:{name}")
    return list(archives.values())


def _write_base(root: Path) -> Path:
    """Writes the files of the base image into ``root``: a virtual environment, and the wheels that build zpala."""
    for name in ("etc", "home", "root", "tmp"):
        (root / name).mkdir(parents=True)
    (root / "tmp").chmod(0o1777)
    for name in ("bin", "sbin", "lib", "lib64"):
        (root / name).symlink_to(f"usr/{name}")
    (root / "etc/passwd").write_text("root:x:0:0::/root:/bin/sh\n")
    (root / "etc/group").write_text("root:x:0:\n")

    python = root / PYTHON.relative_to("/")
    venv.create(python, symlinks=True)
    (python / "bin" / "python").unlink()
    (python / "bin" / "python").symlink_to(os.path.realpath(sys.executable))
    Path(sysconfig.get_path("purelib", "venv", {"base": str(python)}), "packages.pth").write_text(f"{PACKAGES}\n")
    pip = python / "bin/pip"
    pip.write_text('#!/bin/sh\nexec python -m pip "$@"\n')
    pip.chmod(0o755)

    requirements = tomllib.loads((ROOT / "pyproject.toml").read_text())["build-system"]["requires"]
    run(sys.executable, "-m", "pip", "download", "--dest", str(root / "opt/wheels"), *requirements)
    return root
