"""Interprets the option ``--peers``, which names a hosts.txt or a rendezvous."""

from collections.abc import Mapping
from pathlib import Path

from zpala.errors import ConfigError
from zpala.gossip.hosts import HostList, parse_hosts
from zpala.system.paths import decode_text, user_path
from zpala.transport import token

SLURM = "slurm:"
DIRECTORY = "dir:"
BYTES_MAX = 32 * 2**20  # more than the longest hosts.txt


def read_hosts(path: Path) -> tuple[str, HostList]:
    """Returns the text and the nodes of a hosts.txt; raises ConfigError if it is unusable."""
    try:
        with path.open("rb") as file:
            content = file.read(BYTES_MAX + 1)
        if len(content) <= BYTES_MAX:
            text = decode_text(content)
            if token.PATTERN.search(text):
                raise ConfigError(f"{path} contains a token. Remove it, because every run directory copies this file.")
            return text, parse_hosts(text, str(path))
        reason: str | None = f"it is larger than {BYTES_MAX >> 20} MiB"
    except OSError as error:
        reason = error.strerror
    except UnicodeDecodeError:
        reason = "it is not UTF-8 text"
    raise ConfigError(f"{path}: cannot read hosts.txt ({reason}). It must be a file of host:port lines.")


def rendezvous_folder(peers: Path, run: Path | None, settings: str, environ: Mapping[str, str]) -> Path | None:
    """Returns the run directory if ``--peers`` selects a rendezvous in it, and otherwise None.

    The directory is the PATH of ``dir:PATH``. For ``slurm:``, it is the setting ``run``, or else a directory
    that is named after the job and a digest of the ``settings``, because one job may make several
    runs. Raises ConfigError if the directory is missing or named twice.
    """
    if str(peers).startswith(DIRECTORY):
        named = str(peers).removeprefix(DIRECTORY)
        if not named or (run is not None and run.resolve() != user_path(named).resolve()):
            raise ConfigError(f"--peers {peers}: write dir:PATH with the run directory, and leave out --run-dir.")
        return user_path(named)
    if not str(peers).startswith(SLURM):
        return None
    if str(peers) != SLURM:
        raise ConfigError(f"--peers {peers}: write slurm: alone. --listen '*:PORT' sets a port.")
    # Each part of a heterogeneous job has an id of its own.
    job = environ.get("SLURM_JOB_ID_HET_GROUP_0") or environ.get("SLURM_JOB_ID")
    if run is None and job is None:
        raise ConfigError(
            f"--peers {peers}: this process is in no Slurm job. Start it with srun, or name the "
            "run directory: --peers dir:PATH."
        )
    return run or Path("runs", f"slurm-{job}-{settings}")
