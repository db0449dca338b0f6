"""Finds the run that a repeated command continues: the last one of this node with the same settings, if it has not finished."""

from __future__ import annotations

import glob
import logging
import re
from collections.abc import Iterator, Sequence
from pathlib import Path

from zpala.config.sections import Config
from zpala.config.toml_files import toml_source
from zpala.errors import RunDirectoryError
from zpala.gossip.hosts import HostList, parse_hosts
from zpala.gossip.messages import FINISH_REASONS
from zpala.network.keys import SecretKey
from zpala.network.status_client import ask
from zpala.runs.checkpoints import checkpoint_paths, load_checkpoint
from zpala.runs.directory import default_run_directory, node_path
from zpala.runs.record import learning_settings

ANSWER_S = 1.0

_log = logging.getLogger(__name__)


def run_to_continue(config: Config, hosts: HostList, node: str, keys: Sequence[SecretKey] = ()) -> Path | None:
    """The run directory in which ``node`` continues; None: it begins a new run.

    Args:
        config: of the node. Without ``run.directory``, its last run in ``runs/`` counts.
        keys: of this node, to ask the others which run they are in.
    Raises:
        RunDirectoryError: the run in ``run.directory`` has finished, or its checkpoints can't be read.
    """
    given = config.run.directory
    for run in earlier_runs_of(config) if given is None else [given]:
        path = node_path(run, node)
        if not _is_same(run, path, config, hosts):
            continue
        if not checkpoint_paths(path / "checkpoints"):
            return given
        state = load_checkpoint(path).state
        if state["finish_reason"] in FINISH_REASONS:
            if given is None:
                return None
            raise RunDirectoryError(
                f"{run}: this run has finished. Start a new one with another --run-dir. To train this one further, add --resume auto and a "
                "larger --total-env-steps."
            )
        if given is None and (edited := _edited_since(path / "config.toml")):
            text = "%s: %s has changed since %s began, so this is a new run. To continue that one, add --run-dir %s --resume auto"
            _log.warning(text, node, edited, run, run)
            return None
        if given is None and _others_are_elsewhere(hosts, keys, bytes.fromhex(state["run"]["nonce"])):
            _log.info("%s: the other nodes have begun a new run, so this node doesn't continue that in %s", node, run)
            return None
        _log.info("%s: continuing the run in %s, which has not finished. To start a new one, add --resume never", node, run)
        return run
    return None


def finished_run(config: Config, hosts: HostList, node: str) -> bytes:
    """The nonce of this node's last run with the same settings, if that has finished; else empty."""
    for run in earlier_runs_of(config):
        path = node_path(run, node)
        if _is_same(run, path, config, hosts) and checkpoint_paths(path / "checkpoints"):
            state = load_checkpoint(path).state
            return bytes.fromhex(state["run"]["nonce"]) if state["finish_reason"] in FINISH_REASONS else b""
    return b""


def earlier_runs_of(config: Config) -> Iterator[Path]:
    """Runs of the same environment, preset and seed without a --run-dir, the newest first."""
    name = default_run_directory(config.environment.label, config.preset, config.run.seed)
    prefix = name.name.rsplit("__", 2)[0]
    yield from sorted(name.parent.glob(f"{glob.escape(prefix)}__*"), reverse=True)


def _is_same(run: Path, path: Path, config: Config, hosts: HostList) -> bool:
    """Whether the node in ``path`` had the same settings and the same nodes, perhaps fewer of them."""
    try:
        before = parse_hosts((run / "hosts.txt").read_text(encoding="utf-8"), "hosts.txt")
        old = learning_settings(toml_source((path / "config.toml").read_text(encoding="utf-8"), "").values)
        changed = {name for name, value in learning_settings(config.values()).items() if value != old.get(name)}
        if config.environment.cluster_envs is not None:
            changed -= {"environment.num_envs"}  # it follows the number of lines
        return before.discontinued(hosts, "") is None and not changed
    except (OSError, ValueError):
        return False


def _edited_since(config: Path) -> str:
    """The first file with the user's code that is newer than ``config``, which names it; empty if there is none."""
    files = re.findall(r'"(/[^"]+\.py)[:"]', config.read_text(encoding="utf-8"))
    return next((file for file in files if Path(file).exists() and Path(file).stat().st_mtime > config.stat().st_mtime), "")


def _others_are_elsewhere(hosts: HostList, keys: Sequence[SecretKey], run: bytes) -> bool:
    """Whether other nodes run, but none in ``run``."""
    runs = {answer.status.nonce for answer in ask(hosts, keys, ANSWER_S) if answer.status is not None} - {b""}
    return bool(runs) and run not in runs
