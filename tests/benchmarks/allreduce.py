"""Compares ``zpala.Gossip`` with an all-reduce in three training loops.

    python -m tests.benchmarks.allreduce

It runs three examples, each in four processes on this machine. The stable-baselines3 example needs the group
``bench``. For the all-reduce, ``AllReduce`` replaces ``zpala.Gossip`` and averages the gradients of every step over all
processes (torch.distributed with gloo). The programs and their data stay the same. Both methods also run with one slow
process, and with one process that is killed.
"""

import argparse
import contextlib
import io
import itertools
import multiprocessing
import os
import re
import runpy
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from multiprocessing.connection import Connection, wait
from multiprocessing.synchronize import Barrier
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

import zpala
from tests.benchmarks.results import Result, append_result, markdown_table, select, source_commit
from tests.ports import free_ports

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"
KINDS = ("zpala", "all-reduce")
FAULTS = {"none": "undisturbed", "slow": "one slow process", "killed": "one process killed"}
SLEEP = 9.0  # the slow process sleeps this many times its CPU time
START_TIMEOUT_S = 120.0
# imported once for all processes
PRELOADED = [
    "torch.distributed",
    "zpala.averaging.training_loop",
    "gymnasium",
    "sklearn.datasets",
    "torch._dynamo",
]


@dataclass(frozen=True, slots=True)
class Task:
    """An example program. It has learned its task when the printed value reaches ``goal``.

    ``pattern`` matches the program's output lines, and has the groups ``steps`` and ``value``.
    """

    program: str
    arguments: tuple[str, ...]
    pattern: str
    goal: float
    value: str = "return"
    steps: str = "env_steps"
    killed_after: int = 40  # calls of ``gossip.step()``

    def learned(self, value: float) -> bool:
        return value <= self.goal if self.value == "loss" else value >= self.goal


TASKS = {
    "digits": Task(
        "gossip_supervised.py",
        ("--epochs", "30"),
        r"step (?P<steps>\d+)  loss (?P<value>\S+)",
        0.1,
        "loss",
        "steps",
        24,
    ),
    "CartPole": Task(
        "gossip_ppo.py", ("--env-steps", "40960"), r"env_steps (?P<steps>\d+)  return (?P<value>\S+)", 250.0
    ),
    "stable-baselines3": Task(
        "gossip_sb3.py", (), r"(?s).* ep_rew_mean *\| (?P<value>\S+).* total_timesteps *\| (?P<steps>\d+)", 250.0
    ),
}


@dataclass(slots=True, eq=False)
class Outcome:
    """The result of one process.

    Attributes:
        points: The learning curve, as (seconds since the first process began, steps, value).
        error: The reason why the process ended early, if it did.
        exchanges: Number of exchanges with peers; 0 for an all-reduce.
    """

    points: list[tuple[float, int, float]] = field(default_factory=list)
    error: str = ""
    exchanges: int = 0

    def learned_at(self, task: Task) -> tuple[float, int] | None:
        return next(((seconds, steps) for seconds, steps, value in self.points if task.learned(value)), None)


# ---- code of the child processes -------------------------------------------------------------------------------------


class Disturbance:
    """Slows down or kills the current process. Call it after every step."""

    def __init__(self, fault: str, killed_after: int) -> None:
        self._fault, self._steps_left = fault, killed_after
        self._busy_s = time.thread_time()

    def __call__(self) -> None:
        self._steps_left -= 1
        if self._fault == "killed" and self._steps_left == 0:
            os.kill(os.getpid(), signal.SIGKILL)
        if self._fault == "slow":
            time.sleep(SLEEP * (time.thread_time() - self._busy_s))
            self._busy_s = time.thread_time()


class AllReduce:
    """Replaces ``zpala.Gossip``: all processes take the same steps, with their mean gradients and statistics."""

    def __init__(
        self, rank: int, size: int, port: int, model: nn.Module, optimizer: torch.optim.Optimizer, **_: object
    ) -> None:
        self.rank, self.size, self.peers, self.distance = rank, size, size - 1, 0.0
        self._address = f"tcp://127.0.0.1:{port}"
        self._parameters = [parameter for parameter in model.parameters() if parameter.requires_grad]
        self._statistics = [buffer for buffer in model.buffers() if buffer.is_floating_point()]
        self._missing = len(self._parameters)  # number of gradients that this step still has to compute
        limit = timedelta(seconds=START_TIMEOUT_S)
        dist.init_process_group("gloo", init_method=self._address, rank=self.rank, world_size=self.size, timeout=limit)
        for tensor in (*self._parameters, *self._statistics):
            dist.broadcast(tensor.detach(), 0)
        for parameter in self._parameters:
            parameter.register_post_accumulate_grad_hook(self._accumulated)  # type: ignore[no-untyped-call]

    def close(self) -> None:
        dist.destroy_process_group()

    def __enter__(self) -> AllReduce:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def step(self) -> None:
        """Does nothing, because ``backward()`` has already averaged the gradients."""

    @torch.no_grad()
    def _accumulated(self, _: Tensor) -> None:
        """Averages all gradients in one message after the last one.

        This runs within ``backward()``, so clipping sees the mean.
        """
        self._missing -= 1
        if self._missing:
            return
        self._missing = len(self._parameters)
        tensors = [*(parameter.grad for parameter in self._parameters if parameter.grad is not None), *self._statistics]
        mean = torch.cat([tensor.flatten() for tensor in tensors])
        dist.all_reduce(mean)
        mean.div_(self.size)
        for tensor, part in zip(tensors, torch.split(mean, [tensor.numel() for tensor in tensors]), strict=True):
            tensor.copy_(part.view_as(tensor))


class Lines(io.TextIOBase):
    """Sends printed text into ``pipe``, with the current time."""

    def __init__(self, pipe: Connection) -> None:
        self._pipe = pipe

    def write(self, text: str) -> int:
        if text.strip():
            self._pipe.send((time.monotonic(), text))
        return len(text)


def run_example(
    pipe: Connection,
    task: Task,
    kind: str,
    fault: str,
    rank: int,
    ports: Sequence[int],
    hosts: str,
    barrier: Barrier | None,
) -> None:
    """Runs the example in this process, with ``AllReduce`` or ``zpala.Gossip``. Both get the same fault."""
    torch.set_num_threads(1)
    own = zpala.Gossip if kind == "zpala" else AllReduce

    class Disturbed(own):  # type: ignore[misc, valid-type]
        def __init__(self, *arguments: Any, **settings: Any) -> None:
            super().__init__(*arguments, **settings)
            self._disturb = Disturbance(fault, task.killed_after)
            pipe.send((time.monotonic(), "began"))

        def close(self) -> None:
            if kind == "zpala":
                pipe.send((time.monotonic(), f"exchanges {self._connection.deltas_applied}"))
            super().close()

        def step(self) -> None:
            super().step()
            self._disturb()
            if barrier is not None:
                barrier.wait()

    zpala.__dict__["Gossip"] = Disturbed if kind == "zpala" else partial(Disturbed, rank, len(ports), ports[0])
    sys.argv = [task.program, "--peers", hosts, *task.arguments]
    try:
        with contextlib.redirect_stdout(Lines(pipe)):
            runpy.run_path(str(EXAMPLES / task.program), run_name="__main__")
    except Exception as error:
        # without addresses and lines of code
        reason = re.sub(r" ?\[\S+\](:\d+)?", "", str(error)).partition(". ")[0].strip()
        pipe.send((time.monotonic(), f"failed {type(error).__name__}: {reason}"))


# ---- the comparison --------------------------------------------------------------------------------------------------


def run(task: Task, kind: str, fault: str, size: int, limit_s: float, *, in_lock_step: bool = False) -> list[Outcome]:
    """Runs ``size`` processes, the last one with ``fault``, and collects their output.

    The run ends when the undisturbed processes have ended, or ``limit_s`` seconds after the first process began.
    With ``in_lock_step``, the processes wait for each other after every step, so that none ends long before another.
    """
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(PRELOADED)
    outcomes = [Outcome() for _ in range(size)]
    ports = free_ports(size)
    barrier = context.Barrier(size, timeout=limit_s) if in_lock_step else None
    with tempfile.TemporaryDirectory(prefix="zpala-bench-") as folder:
        hosts = Path(folder, "hosts.txt")
        hosts.write_text("".join(f"127.0.0.1:{port}\n" for port in ports), encoding="utf-8")
        pipes, processes = {}, []
        for rank in range(size):
            receiver, sender = context.Pipe(duplex=False)
            own_fault = fault if rank == size - 1 else "none"
            arguments = (sender, task, kind, own_fault, rank, ports, str(hosts), barrier)
            processes.append(context.Process(target=run_example, args=arguments, daemon=True))
            processes[-1].start()
            sender.close()
            pipes[receiver] = outcomes[rank]
        began: float | None = None
        while any(outcome in pipes.values() for outcome in outcomes[: -1 if fault != "none" else None]):
            left_s = START_TIMEOUT_S if began is None else began + limit_s - time.monotonic()
            ready = wait(list(pipes), left_s) if left_s > 0 else []
            if not ready:
                for outcome in pipes.values():
                    outcome.error = f"not within {limit_s:g} s"
                break
            for pipe in ready:
                assert isinstance(pipe, Connection)
                try:
                    at, text = pipe.recv()
                except EOFError:
                    del pipes[pipe]
                    continue
                began = began or at
                if found := re.match(task.pattern, text):
                    pipes[pipe].points.append((at - began, int(found["steps"]), float(found["value"])))
                elif text.startswith("failed "):
                    pipes[pipe].error = text.removeprefix("failed ")
                elif text.startswith("exchanges "):
                    pipes[pipe].exchanges = int(text.removeprefix("exchanges "))
        for process in processes:
            process.kill()
            process.join()
    return outcomes


def steps_until_learned(task: Task, outcomes: Sequence[Outcome]) -> Result:
    """Returns the median steps in which the processes learned the task, or why one of them didn't."""
    needed = []
    for outcome in outcomes:
        learned_at = outcome.learned_at(task)
        if learned_at is None:
            return {"failure": outcome.error.partition(":")[0] or "not learned"}
        needed.append(learned_at[1])
    return {"steps": statistics.median(needed)}


def table(results: Sequence[Result]) -> str:
    rows = []
    for name in TASKS:
        for kind in KINDS:
            if runs := select(results, task=name, method=kind):
                cells = {run["fault"]: run.get("failure") or f"{run['steps']:,.0f}" for run in runs}
                rows.append([TASKS[name].program, kind, *(cells.get(fault, "") for fault in FAULTS)])
    return markdown_table(["example", "method", *FAULTS.values()], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    parser.add_argument("--processes", type=int, default=4)
    parser.add_argument("--limit", type=float, default=150.0, help="seconds after which a run is ended")
    parser.add_argument("--data", type=Path, default=Path("allreduce.jsonl"))
    options = parser.parse_args()
    results = []
    for name, fault, kind in itertools.product(options.tasks, FAULTS, KINDS):
        outcomes = run(TASKS[name], kind, fault, options.processes, options.limit)
        undisturbed = outcomes if fault == "none" else outcomes[:-1]
        facts = {"task": name, "method": kind, "fault": fault, "commit": source_commit()}
        results.append(facts | steps_until_learned(TASKS[name], undisturbed))
        append_result(options.data, results[-1])
    print(table(results))


if __name__ == "__main__":
    main()
