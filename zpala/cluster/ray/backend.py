"""The backends of a node on Ray: one for the launcher that runs it, and one for other commands.

In the launch plan, a node's ``Host.login`` is Ray's id of its machine.
"""

from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from zpala.cluster.plan import LaunchPlan
from zpala.cluster.ray.connection import Placement, RayConnection, live_machines
from zpala.cluster.reconciler import NodeAction, ObservedNodeStatus, ProcessStage, StartNode, renewed
from zpala.cluster.remote.backend import SshBackend
from zpala.cluster.remote.connection import Unreachable
from zpala.errors import NoMachine
from zpala.gossip.hosts import Host, parse_hosts
from zpala.system.cgroups import CORES_VARIABLE

_UNPLACED = "unplaced.invalid"  # the address in hosts.txt of a node that Ray has not placed yet


def unplaced_hosts(count: int) -> list[Host]:
    return list(parse_hosts("".join(f"n{rank} {_UNPLACED}:{rank + 1}\n" for rank in range(count)), "hosts.txt"))


class RayBackend(SshBackend):
    """Runs the node ``host`` on a machine that Ray chooses, and records its address in ``plan``.

    When its actor is lost, the helper stops the node, which gets ``stop_s`` seconds for its checkpoint. The next
    ``observe`` requests a new actor.
    """

    def __init__(self, plan: LaunchPlan, host: Host, run: Path, stop_s: float) -> None:
        super().__init__(plan, replace(host, address=""), run)
        self._stop_s = stop_s
        self._request: RayConnection | None = None  # an actor that is not in use yet
        self._sent_hosts = ""  # the hosts.txt of the current actor's node, or "" if that actor has started none

    def is_placed(self) -> bool:
        """Requests an actor unless there is a request, and returns whether Ray has started it."""
        plan = self._plan
        if self._request is None:
            variables = {CORES_VARIABLE: str(plan.cpus)}
            if not plan.gpus:  # Ray lets such an actor see the GPUs of others.
                variables["CUDA_VISIBLE_DEVICES"] = ""
            self._request = RayConnection(
                plan.setup, variables, self._move, num_cpus=plan.cpus, num_gpus=plan.gpus, scheduling_strategy="SPREAD"
            )
        return not self._request.is_pending()

    def observe(self) -> ObservedNodeStatus:
        try:
            observed_status = super().observe()
            if not self._sent_hosts:  # An earlier actor's node may have ended on this machine.
                return renewed(observed_status)
            if (hosts_text := self._plan.hosts_text) != self._sent_hosts:  # A peer has moved.
                with self._errors():
                    self.call(type(None), "replace_hosts", hosts_text=hosts_text)
                self._sent_hosts = hosts_text
            return observed_status
        except Unreachable as error:
            raise NoMachine(str(error)) from None

    def perform(self, action: NodeAction) -> None:
        hosts_text = self._plan.hosts_text
        super().perform(action)
        if isinstance(action, StartNode):
            with self._errors():
                self.call(type(None), "stop_on_close", limit_s=self._stop_s)
            self._sent_hosts = hosts_text

    def close(self) -> None:
        super().close()
        if (request := self._request) is not None:
            request.close()

    def _new_connection(self) -> RayConnection:
        if self._closed or not self.is_placed():
            raise Unreachable(f"waiting for Ray to find a machine with {self._plan.resources} free.")
        request = self._request
        assert request is not None  # noqa: S101  # see ``is_placed``
        self._request = None
        return request

    def _move(self, placement: Placement) -> None:
        self.host = replace(self.host, login=placement.machine, address=placement.address, port=placement.port)
        self._plan.hosts[self.host.rank] = self.host
        self._sent_hosts = ""


class RayObserver(SshBackend):
    """Observes, stops and fetches a node of another command, through an actor without CPUs on the node's machine."""

    def observe(self) -> ObservedNodeStatus:
        if self.host.address == _UNPLACED:
            return ObservedNodeStatus(ProcessStage.IDLE)
        with suppress(NoMachine):
            return super().observe()
        return ObservedNodeStatus(ProcessStage.ENDED)

    def _new_connection(self) -> RayConnection:
        from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

        machines = live_machines()
        # A machine keeps its files when Ray is restarted there, but gets another id.
        matching = [machine for machine, address in machines.items() if address == self.host.address]
        if not matching:
            raise NoMachine("its machine has left the cluster.")
        machine = self.host.login if self.host.login in matching else matching[0]
        strategy = NodeAffinitySchedulingStrategy(machine, soft=False)
        return RayConnection(None, {}, num_cpus=0, scheduling_strategy=strategy)
