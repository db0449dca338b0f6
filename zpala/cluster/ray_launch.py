"""A launch on a Ray cluster: the launch over ssh, on machines that Ray chooses.

The nodes stop when their launcher ends, so there is nothing to reattach to. A launcher that was killed has not fetched
their last checkpoints. The next one fetches them first, and then uploads them to the nodes' new machines.
"""

import logging
import time
from pathlib import Path

from zpala.cluster.action_executor import TICK_S, in_parallel, try_observe
from zpala.cluster.ray.backend import RayBackend, RayObserver
from zpala.cluster.ray.connection import connect
from zpala.cluster.reconciler import ABSENT_S, Action, AllowTraining
from zpala.cluster.ssh_launch import SshLaunch
from zpala.cluster.stop import stop_nodes
from zpala.cluster.timeouts import stop_limit_s
from zpala.errors import NetworkError, list_names
from zpala.gossip.hosts import Host
from zpala.runs.directory import write_atomically, writing
from zpala.system.tables_and_progress import progress
from zpala.system.wait_notices import reminders, tell

_log = logging.getLogger(__name__)


def lasting_path(path: Path) -> Path:
    """Returns ``path``, or the same place below the home folder if it is in the temporary folder of a Ray job."""
    # ``ray job submit --working-dir`` runs the job in a copy below this folder, which Ray deletes later.
    if "runtime_resources" in Path.cwd().parts and path.absolute().is_relative_to(Path.cwd()):
        return Path.home() / path.absolute().relative_to(Path.cwd())
    return path


class RayLaunch(SshLaunch):
    """Carries out ``zpala launch --ray``. The addresses of the given hosts are placeholders."""

    _saved_hosts = ""

    def run(self, received: list[int]) -> int:
        self._plan.ray_address = connect()
        if self._unfetched:
            self._fetch_earlier_nodes()
        self._wait_for_machines()
        return super().run(received)

    def _backend(self, host: Host) -> RayBackend:
        return RayBackend(self._plan, host, self._run, stop_limit_s(self._command.config))

    def _fetch_earlier_nodes(self) -> None:
        """Waits until the nodes of the last launch have ended, and fetches their files from their machines."""
        observers = [RayObserver(self._plan, host, self._run) for host in self._earlier_hosts]
        with progress("fetching the checkpoints of the last launch"):
            observed_statuses = in_parallel(observers, try_observe)
            results = stop_nodes(observers, observed_statuses)
        if problems := [f"* {result.node}: {result.text}" for result in results if not result.ended]:
            advice = "Repeat the command. To do without these files, remove their machines from the cluster."
            raise NetworkError("\n".join(["the last launch has files that can't be fetched:", *problems, advice]))
        pairs = zip(observers, observed_statuses, strict=True)
        if lost := [observer.host.name for observer, observed_status in pairs if observed_status.was_killed]:
            _log.warning("%s: killed, or its machine is gone. It resumes from an earlier checkpoint", list_names(lost))
        self._unfetched.clear()
        self._save_unfetched()

    def _wait_for_machines(self) -> None:
        """Waits until Ray has placed enough nodes for the run to begin, or raises NetworkError after ``ABSENT_S``."""
        import ray

        def pending() -> list[str]:
            return [node.host.name for node in self._nodes if isinstance(node, RayBackend) and not node.is_placed()]

        def describe() -> str:
            total = ray.cluster_resources()
            return (
                f"Ray to place {list_names(names)}, with {self._plan.resources} each. "
                f"The cluster has {total.get('CPU', 0):g} CPU(s) and {total.get('GPU', 0):g} GPU(s) in all"
            )

        deadline = time.monotonic() + ABSENT_S
        names = pending()
        with reminders(lambda waited_s: tell(f"{describe()} ({waited_s:.0f} s)")):
            while len(self._nodes) - len(names := pending()) < self._needed:
                if time.monotonic() > deadline:
                    advice = "See 'ray status', or reduce -n, --cpus or --gpus."
                    raise NetworkError(f"waited {ABSENT_S:g} s in vain for {describe()}. {advice}")
                time.sleep(TICK_S)

    def _before_action(self, action: Action) -> None:
        """Also saves the address of a node that has moved, before it trains there, so that other commands find it."""
        if isinstance(action, AllowTraining) and self._plan.hosts_text != self._saved_hosts:
            self._saved_hosts = self._plan.hosts_text
            with writing(self._run):
                self._plan.save()
                write_atomically(self._run / "hosts.txt", self._saved_hosts)
        super()._before_action(action)
