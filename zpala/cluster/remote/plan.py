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
    """All that is needed to find a node of the run, and to start it as its peers were started.

    Attributes:
        id: A random number in hex digits.
        folder: The name of the run's folder on the machines.
        run: The absolute path of the run directory.
        generation: The number of times that all nodes were started together.
        hosts_text: The run's hosts.txt, with the public keys.
        python: The option --python.
        data: The absolute paths of the option --data.
        cwd: The launcher's working directory.
        config: The settings, in TOML.
        record: The ``Record``, in TOML.
        init_files: The files that ``run.init_from`` stands for.
        left_out: The names of the nodes that were down at the start, and have no unfetched files.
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
        return parse_hosts(self.hosts_text, "hosts.txt")

    def key_file(self, host: Host) -> Path:
        """Returns the file with the secret key of ``host``."""
        return _folder_of(self.id) / f"{host.rank}{SUFFIX}"

    def set_hosts(self, hosts: HostList) -> None:
        """Makes ``hosts`` the nodes of the run, and creates a key for each new line."""
        self.hosts_text = f"{PEERS_HEADER}# id {self.id}\n"
        for host in hosts:
            file = self.key_file(host)
            key = read_key(file) if file.exists() else new_key(file.parent, file.stem)
            self.hosts_text += f"{host.line} {key.public}\n"

    def save(self) -> None:
        """Writes the plan to the user's state folder. Call ``set_hosts`` first. Raises OSError."""
        write_atomically(_folder_of(self.id) / _FILE, self.model_dump_json(indent=2))

    def discard(self) -> None:
        """Deletes the saved plan and the nodes' secret keys, for a run that has not started."""
        shutil.rmtree(_folder_of(self.id), ignore_errors=True)


def new_plan(run: Path) -> Plan:
    """Returns an unsaved ``Plan`` with a random id and no nodes, for the run directory ``run``."""
    identifier = secrets.token_hex(8)
    folder = f"{directory_name(run.name)[:100]}-{identifier[:8]}"
    return Plan(id=identifier, folder=folder, run=run.resolve())


def is_on_machines(run: Path) -> bool:
    """Whether ``zpala launch --peers`` has started the run in the directory ``run``."""
    return _id_of(run) is not None


def load_plan(run: Path) -> Plan:
    """Reads the saved ``Plan`` (nodes, settings) of a run on other machines.

    Raises RunDirectoryError if this user has none on this machine.
    """
    try:
        return Plan.model_validate_json((_folder_of(_id_of(run) or "") / _FILE).read_bytes())
    except (OSError, ValueError):
        raise RunDirectoryError(
            f"{run}: you don't have the keys of this run on this machine. Use the account that has "
            "launched it, or start a new run with --no-resume and --init-from."
        ) from None


def claim_plan(run: Path) -> Plan:
    """Loads the ``Plan`` of a run to launch, and points it at ``run``, which may have been moved.

    Raises:
        RunDirectoryError: ``run`` is a copy, so two launchers would share its nodes.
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
    """Returns the id in the hosts.txt of ``run``, or None unless ``launch --peers`` wrote it."""
    try:
        text = (run / "hosts.txt").read_text(encoding="utf-8", errors="replace")
    except OSError:
        return None
    line = _ID_LINE.search(text)
    return line[1] if line and text.startswith(PEERS_HEADER) else None


def _folder_of(identifier: str) -> Path:
    """Returns the launcher's private folder with the plan and keys of the run with this id."""
    return state_folder() / "launched" / identifier
