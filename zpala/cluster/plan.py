"""The launcher's private state for a run: how to reach its machines, and the nodes' secret keys.

This state is in ``$XDG_STATE_HOME/zpala/launched/ID``, and the run's launch.json has the ID. People share run
directories, so a run directory must neither contain secrets nor name programs to execute.
"""

import json
import os
import re
import secrets
import shutil
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from pydantic import BaseModel

from zpala.errors import ConfigError, RunDirectoryError
from zpala.gossip.hosts import Host
from zpala.runs.directory import directory_name, read_facts, write_atomically
from zpala.system.paths import state_folder
from zpala.transport.keys import SUFFIX, new_key, read_key

_FILE = "plan.json"


@dataclass(frozen=True, slots=True)
class RemoteOptions:
    """The options of ``zpala launch`` for other machines. A resumed run keeps the last value of an omitted option."""

    peers: Path | None = None
    python: str | None = None
    setup: str | None = None
    export: Sequence[str] = ()
    data: Sequence[Path] = ()
    detach: bool = False
    slurm: str | None = None
    jobs: int = 0  # the number of nodes on Slurm, or 0 elsewhere; see ``choose_nodes``
    dry_run: bool = False
    no_preflight: bool = False
    ray: bool = False
    actors: int = 0  # the number of nodes on Ray, or 0 if the plan chooses it; see ``choose_nodes``
    cpus: int | None = None
    gpus: float | None = None


class LaunchPlan(BaseModel):
    """The launcher's saved state for a run, with which a later zpala command can find or restart the nodes."""

    id: str
    run: Path
    folder: str  # the name of the run's folder on other machines, or "" if the nodes are local
    hosts: list[Host] = []  # the nodes with their public keys; a run on Slurm has none
    # Identifies the last launch that started all nodes: a digest of the manifest and hosts.txt, and a random nonce.
    # See ``HelperRpcServer.view``.
    launch: str = "none yet"
    config: str = ""  # the settings, in TOML
    manifest: str = ""  # the ``Manifest`` in TOML; the run directory's copy might have been changed
    cwd: Path = Path()
    init_files: list[Path] = []  # the checkpoint files of ``run.init_from``
    step_files: list[Path] = []  # the logs of ``run.steps_from``
    python: str | None = None
    setup: str | None = None
    variables: dict[str, str] = {}
    data: list[Path] = []
    slurm: str | None = None
    site: dict[str, str] | None = None  # see ``SlurmClient``; None until a cluster is chosen
    no_preflight: bool = False
    ray_address: str = ""  # the address of the Ray cluster, or "" if the run is elsewhere
    cpus: int = 1  # Ray reserves these for each node.
    gpus: float = 0.0

    @property
    def resources(self) -> str:
        return f"{self.cpus} CPU(s) and {self.gpus:g} GPU(s)"

    @property
    def hosts_text(self) -> str:
        return "".join(f"{host.line} {host.key}\n" for host in self.hosts)

    def key_file(self, host: Host) -> Path:
        return _folder_of(self.id) / f"{host.rank}{SUFFIX}"

    def take_options(self, machines: RemoteOptions) -> None:
        """Copies the options ``machines`` into the plan. Omitted options keep their earlier values."""
        if machines.python is not None:
            self.python = machines.python or None
        if machines.setup is not None:
            self.setup = machines.setup or None
        self.variables |= exported(machines.export)
        self.data = list(machines.data)
        names_machines = machines.slurm is not None or machines.peers is not None or machines.ray
        self.no_preflight = machines.no_preflight or (self.no_preflight and not names_machines)
        self.slurm = self.slurm if machines.slurm is None else machines.slurm
        self.cpus = self.cpus if machines.cpus is None else machines.cpus
        self.gpus = self.gpus if machines.gpus is None else machines.gpus

    def set_hosts(self, hosts: Sequence[Host]) -> None:
        """Stores ``hosts``, each with the public key generated for it in this run. Missing key pairs are created."""
        self.hosts = []
        for host in hosts:
            file = self.key_file(host)
            key = read_key(file) if file.exists() else new_key(file.parent, file.stem)
            self.hosts.append(replace(host, key=key.public))

    def save(self) -> None:
        """Writes the plan into the run's private folder, beside the nodes' secret keys. Raises OSError."""
        _folder_of(self.id).mkdir(0o700, exist_ok=True)
        write_atomically(_folder_of(self.id) / _FILE, self.model_dump_json(indent=2))

    def discard(self) -> None:
        """Deletes the saved launch plan and the nodes' secret keys."""
        shutil.rmtree(_folder_of(self.id), ignore_errors=True)


def new_plan(run: Path, *, remote: bool) -> LaunchPlan:
    """Returns an empty, unsaved launch plan for the run directory ``run``. ``remote`` is False for local nodes."""
    identifier = secrets.token_hex(8)
    folder = f"{directory_name(run.name)[:100]}-{identifier[:8]}" if remote else ""
    return LaunchPlan(id=identifier, folder=folder, run=run.resolve())


def is_on_machines(run: Path) -> bool:
    """Returns whether ``zpala launch --peers`` or ``--ray`` has started the run in the directory ``run``."""
    facts = read_facts(run)
    return facts.launcher.fetches and bool(facts.id)


def find_plan(run: Path) -> LaunchPlan | None:
    """Returns the saved launch plan of ``run``, or None if this user has not launched it from this machine.

    The run directory may have been moved. If it is a copy and the original still exists, this raises RunDirectoryError,
    because a command would act on the original's nodes.
    """
    identifier = read_facts(run).id
    if not identifier:
        return None
    try:
        file = _folder_of(identifier) / _FILE
        if file.stat().st_uid != os.geteuid():
            return None
        plan = LaunchPlan.model_validate_json(file.read_bytes())
    except OSError, ValueError, RunDirectoryError:
        return None
    if plan.run != run.resolve() and read_facts(plan.run).id == plan.id:
        raise copy_error(run, plan.run)
    plan.run = run.resolve()
    return plan


def discard_plan(run: Path) -> None:
    """Deletes the saved launch plan of ``run``, if there is one, and the nodes' secret keys."""
    with suppress(RunDirectoryError):  # A copied run must not delete the original's keys.
        if (plan := find_plan(run)) is not None:
            plan.discard()


def load_plan(run: Path) -> LaunchPlan:
    """Returns the saved launch plan of the run directory ``run``, or raises RunDirectoryError if there is none."""
    if (plan := find_plan(run)) is None:
        raise RunDirectoryError(
            f"{run}: you don't have the keys of this run on this machine. Use the account that has "
            "launched it, or start a new run with --no-resume and --init-from."
        )
    return plan


def has_submitted(slurm: str) -> bool:
    """Returns whether this user has launched any run with ``slurm`` as the value of ``--slurm``."""
    with suppress(OSError, ValueError):
        files = state_folder().glob(f"launched/*/{_FILE}")
        return any(json.loads(file.read_bytes()).get("slurm") == slurm for file in files)
    return False


def copy_error(copy: Path, original: Path) -> RunDirectoryError:
    """Returns the error for a command that was given a ``copy`` of the run directory that the nodes belong to."""
    return RunDirectoryError(
        f"{copy}: this is a copy of {original}, and the nodes belong to that directory. Name it "
        "instead. --init-from starts a new run with the weights of the copy."
    )


def exported(names: Sequence[str]) -> dict[str, str]:
    """Returns the variables of ``--export``. Each entry is NAME=VALUE, or the NAME of a variable of this process."""
    variables = {}
    for text in names:
        name, has_value, value = text.partition("=")
        if not re.fullmatch(r"[A-Za-z_][A-Za-z0-9_]*", name) or name.startswith("ZPALA_"):
            raise ConfigError(
                f"--export {name}: write the NAME of one environment variable, or NAME=VALUE. "
                "zpala's own settings reach the nodes without it."
            )
        if not has_value and name not in os.environ:
            raise ConfigError(f"--export {name}: this shell has no such variable. Write {name}=VALUE.")
        variables[name] = value if has_value else os.environ[name]
    return variables


def _folder_of(identifier: str) -> Path:
    """Returns the private folder for a run's launch plan and secret keys. Without a home folder, it is temporary."""
    with suppress(OSError):
        parent = state_folder() / "launched"
        parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        if os.access(parent, os.W_OK):
            return parent / identifier
    try:
        return Path(tempfile.gettempdir(), f"zpala-{identifier}")
    except OSError:
        text = "there is no folder for the run's secret keys. Set XDG_STATE_HOME to one."
        raise RunDirectoryError(text) from None
