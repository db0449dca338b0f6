"""The launcher's notes about a run on other machines: where its nodes are, and their secret keys.

They are in ``$XDG_STATE_HOME/zpala/launched/ID``, and the run's hosts.txt has the ID. People send
run directories to each other, so these must neither hold secrets nor name programs to execute.
"""

from __future__ import annotations

import re
import secrets
import shutil
from pathlib import Path

from pydantic import BaseModel

from zpala.errors import RunDirectoryError
from zpala.gossip.hosts import Host, HostList, parse_hosts
from zpala.network.keys import SUFFIX, new_key, read_key
from zpala.node.resume import PEERS_HEADER
from zpala.runs.directory import directory_name, write_atomically
from zpala.system.paths import state_folder

_ID_LINE = re.compile(r"^# id ([0-9a-f]{16})$", re.MULTILINE)
_FILE = "plan.json"


class Plan(BaseModel):
    """The saved description of a run on other machines, for reconnecting and for restarting nodes.

    Attributes:
        id: The run's random identifier, in hex digits. Its hosts.txt has it, too.
        folder: The name of the run's folder on the machines.
        run: The absolute path of the local run directory.
        generation: The number of times that all nodes were started together.
        hosts_text: The content of the run's hosts.txt, with the public keys.
        python: The Python interpreter on the machines (--python), or None for the default.
        data: The absolute paths of additional files and folders to upload (--data).
        cwd: The working directory of ``zpala launch``.
        config: The settings, in TOML.
        record: The snapshot of the settings and the user's source files (a ``Record``), in TOML.
        init_files: The checkpoint files with the initial weights (``run.init_from``).
        left_out: The names of the nodes that were not started because their machines were down, and
            that have no results to download.
    """

    id: str
    folder: str
    run: Path = Path()
    generation: int = 0
    hosts_text: str = ""
    python: str | None = None
    data: list[Path] = []
    cwd: Path = Path()
    config: str = ""
    record: str = ""
    init_files: list[Path] = []
    left_out: list[str] = []

    @property
    def hosts(self) -> HostList:
        """The run's nodes, parsed from ``hosts_text``."""
        return parse_hosts(self.hosts_text, "hosts.txt")

    def key_file(self, host: Host) -> Path:
        """Returns the file with the secret key of ``host``."""
        return _folder_of(self.id) / f"{host.rank}{SUFFIX}"

    def set_hosts(self, hosts: HostList) -> None:
        """Sets ``hosts_text`` to ``hosts`` with their public keys, and creates missing keys."""
        self.hosts_text = f"{PEERS_HEADER}# id {self.id}\n"
        for host in hosts:
            file = self.key_file(host)
            key = read_key(file) if file.exists() else new_key(file.parent, file.stem)
            self.hosts_text += f"{host.line} {key.public}\n"

    def save(self) -> None:
        """Writes this plan as JSON to ``$XDG_STATE_HOME/zpala/launched/ID``. Raises OSError.

        Call ``set_hosts`` first, because that creates the folder.
        """
        write_atomically(_folder_of(self.id) / _FILE, self.model_dump_json(indent=2))

    def discard(self) -> None:
        """Deletes the saved plan and the nodes' secret keys, for a run that has not started."""
        shutil.rmtree(_folder_of(self.id), ignore_errors=True)


def new_plan(run: Path) -> Plan:
    """Returns a blank description of a run on other machines, for the run directory ``run``.

    It has a new random id and no nodes, and is not saved yet.
    """
    identifier = secrets.token_hex(8)
    folder = f"{directory_name(run.name)[:100]}-{identifier[:8]}"
    return Plan(id=identifier, folder=folder, run=run.resolve())


def is_on_machines(run: Path) -> bool:
    """Whether ``zpala launch --peers`` has started the run in the directory ``run``."""
    return _id_of(run) is not None


def load_plan(run: Path) -> Plan:
    """Reads the nodes and settings that ``zpala launch --peers`` saved for the directory ``run``.

    Raises RunDirectoryError if this user has not launched the run from this machine.
    """
    try:
        return Plan.model_validate_json((_folder_of(_id_of(run) or "") / _FILE).read_bytes())
    except (OSError, ValueError):
        raise RunDirectoryError(
            f"{run}: you don't have the keys of this run on this machine. Use the account that has "
            "launched it, or start a new run with --no-resume and --init-from."
        ) from None


def claim_plan(run: Path) -> Plan:
    """Loads the saved nodes and settings of a run on other machines, in order to resume it.

    If the run directory was moved, the result has its new path ``run``.

    Raises:
        RunDirectoryError: Nothing was saved for ``run``, or it is a copy of a run directory that
            still exists. Both would control the same nodes.
    """
    plan = load_plan(run)
    if plan.run != run.resolve() and _id_of(plan.run) == plan.id:
        raise RunDirectoryError(
            f"{run}: this is a copy of {plan.run}, and only that can be continued on its machines. "
            "--init-from starts a new run with the weights of the copy."
        )
    plan.run = run.resolve()
    return plan


def _id_of(run: Path) -> str | None:
    """Returns the run's random id from the hosts.txt in ``run``, or None if it has none.

    Only runs of ``zpala launch --peers`` have this id.
    """
    try:
        text = (run / "hosts.txt").read_text(encoding="utf-8", errors="replace")
    except OSError:
        return None
    line = _ID_LINE.search(text)
    return line[1] if line and text.startswith(PEERS_HEADER) else None


def _folder_of(identifier: str) -> Path:
    """Returns the local folder with the plan.json and secret keys of the run with this id."""
    return state_folder() / "launched" / identifier
