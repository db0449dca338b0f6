"""Keeps a snapshot of the user's code in the run directory, for jobs that start hours after their launch.

The copy of /home/me/env.py is RUN/code/home/me/env.py. A node imports the text of the copy in place
of the original's. So ``__file__`` and the working directory are as at the launch, and the code
finds its data on the shared disk. If an original is gone, the node imports the copy itself.
"""

import os
import shutil
import stat
from pathlib import Path

from zpala.errors import RunDirectoryError
from zpala.runs.directory import LAUNCH_FILE
from zpala.runs.manifest import Manifest, newest_manifest
from zpala.runs.rendezvous import refuse_foreign
from zpala.system.user_code.file_importer import SHIPPED_VARIABLE, SNAPSHOT_VARIABLE
from zpala.system.user_code.pickled_objects import add_pickles

FOLDER = "code"


def take_snapshot(run: Path, manifest: Manifest) -> None:
    """Copies the user's source files and the gossip topology file, which ``manifest`` names, into ``run``/code.

    It replaces any earlier snapshot, and may raise OSError.
    """
    if (run / FOLDER).is_symlink():
        (run / FOLDER).unlink()
    shutil.rmtree(run / FOLDER, ignore_errors=True)
    (run / FOLDER).mkdir(0o755)
    contents = {Path(source.path): source.content() for source in manifest.sources.values()}
    topology = Path(manifest.settings["gossip.topology"])
    if topology.is_absolute() and topology not in contents:
        contents[topology] = topology.read_bytes()
    for path, content in contents.items():
        copy = Path(f"{run / FOLDER}{path}")
        copy.parent.mkdir(parents=True, exist_ok=True)
        copy.write_bytes(content)


def protect(run: Path) -> None:
    """Removes other users' write permission from ``run`` and its code snapshot, manifests and settings."""
    for path in _deciding_paths(run):
        path.chmod(stat.S_IMODE(path.stat().st_mode) & ~0o022)


def snapshot_variables(run: Path) -> dict[str, str]:
    """Returns the environment variables with which a node runs the code snapshot of ``run``.

    It raises SecurityError if another user could have written the code or the settings, and OSError
    if a file is missing.
    """
    manifest = _checked_manifest(run)
    root = str(run / FOLDER)
    variables = {SNAPSHOT_VARIABLE: root}
    gone = [source.path for source in manifest.sources.values() if not os.path.exists(source.path)]
    if any(f"{path}:" in str(manifest.settings) for path in gone):
        variables[SHIPPED_VARIABLE] = root
    return variables


def load_snapshot_objects() -> None:
    """Registers the run's pickled user objects, such as lambdas, if this node runs from a code snapshot."""
    if root := os.environ.get(SNAPSHOT_VARIABLE):
        manifest = _checked_manifest(Path(root).parent)
        add_pickles(manifest.pickles())


def _checked_manifest(run: Path) -> Manifest:
    for path in _deciding_paths(run):
        refuse_foreign(path, path.stat())
    if (manifest := newest_manifest(run)) is None:
        raise RunDirectoryError(f"{run}: the manifest of the run is missing. Repeat the command.")
    return manifest


def _deciding_paths(run: Path) -> list[Path]:
    folders = [run / FOLDER, run / "manifests"]
    inside = [path for folder in folders for path in folder.rglob("*")]
    return [run, run / "config.toml", run / LAUNCH_FILE, *folders, *inside]
