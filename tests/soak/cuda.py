"""Checks and times nodes on a machine with a GPU. Takes at most eight minutes; run by hand.

    python -m tests.soak.cuda --json cuda.json
    python -m tests.soak.cuda --checks-only
    python -m tests.soak.cuda --device cpu      # without a GPU: small, and with a tape in place of CUDA graphs

==========  ============================================================================================================
graphs      for every algorithm, replaying a recorded graph equals eager execution, within rounding (exactly on the CPU)
exchange    a node on the device and one on the CPU, two real processes, average and end close to each other
overlap     how much slower an update is with a snapshot after every update and a neighbour's delta after every tenth
compute     milliseconds for acting and for an update, by number of environments, with and without graphs
pong        env_steps/s of a node that learns Pong, compared with that of its environments alone, on all cores
==========  ============================================================================================================

The script prints one JSON document. It also writes the document to ``--json`` after every part, so a stopped run keeps
its results so far.

The exit status is 1 if a check failed, 2 if the checks ran on the CPU, and 0 otherwise. The document lists missed goals
and the parts that were skipped for lack of time. Neither counts as a failure.
"""

import argparse
import json
import os
import sys
import tempfile
import time
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch

from tests.end_to_end.processes import Processes, column, spread
from tests.rl.learning.test_cuda_graphs import CASES, agent_of, learn
from tests.rl.tape import TapeRecorder
from tests.soak import cuda_timings
from zpala.rl.learning.cuda_graphs import CudaRecorder, GraphExecutor

LIMIT_S = (
    180.0  # no part starts after this time; pong takes five minutes, because ALE creates its environments one by one
)
TOLERANCE = 1e-3  # largest relative distance between the parameters after eight updates
EXCHANGE_BUDGET = 40_000
EXCHANGE_LIMIT_S = 90.0
CLOSE = 0.02

Part = Callable[[torch.device], dict[str, Any]]


class CheckFailed(Exception):
    """A check has failed. The message has the measured values."""


def graphs(device: torch.device) -> dict[str, Any]:
    """Compares replay with eager execution.

    Returns the largest relative parameter distance and the recorded graphs of each case.
    """
    result: dict[str, Any] = {}
    for case, (_, _, given, _, expected) in CASES.items():
        if device.type == "cpu" and "lstm" in case:
            continue  # on the CPU, sequences are split where episodes begin, so their shapes are not fixed
        plain, replaying = agent_of(case, device), agent_of(case, device)
        replaying.executor = executor = GraphExecutor(CudaRecorder(device) if device.type == "cuda" else TapeRecorder())
        distance, actions_differ = 0.0, 0
        for one, other in zip(learn(plain, given, device), learn(replaying, given, device), strict=True):
            actions_differ += int((one[0] != other[0]).sum()) if not one[0].is_floating_point() else 0
            distance = max(
                distance, float(torch.linalg.vector_norm(one[2] - other[2]) / torch.linalg.vector_norm(one[2]))
            )
        result[case] = {"distance": distance, "actions_differ": actions_differ, "recorded": dict(executor.recorded)}
        if set(executor.recorded) != expected or executor.refused:
            raise CheckFailed(
                f"{case}: recorded {sorted(executor.recorded)}, refused {sorted(executor.refused)}, "
                f"not {sorted(expected)}"
            )
        if not distance <= (TOLERANCE if device.type == "cuda" else 0.0) or actions_differ:
            raise CheckFailed(
                f"{case}: replaying is {distance:.2g} away from computing, {actions_differ} actions differ"
            )
    return result


def exchange(device: torch.device) -> dict[str, Any]:
    with tempfile.TemporaryDirectory(prefix="zpala-soak-") as folder:
        processes = Processes(Path(folder))
        try:
            hosts = processes.hosts(2)
            options = ("--total-env-steps", EXCHANGE_BUDGET, "--set", "gossip.max_staleness=64")
            pair = [
                processes.node(hosts, "--name", f"n{i}", "--device", on, *options)
                for i, on in enumerate((device.type, "cpu"))
            ]
            statuses = [process.end(EXCHANGE_LIMIT_S) for process in pair]
            if statuses != [0, 0]:
                raise CheckFailed(f"the nodes ended with {statuses}: {pair[0].text[-1500:]}\n{pair[1].text[-1500:]}")
            eager = [line for process in pair for line in process.lines if "without a CUDA graph" in line]
            directories = [processes.folder / "run/nodes" / f"n{i}" for i in range(2)]
            result: dict[str, Any] = {
                "exchanges": [column(directory, "gossip/exchanges")[-1] for directory in directories],
                "unconfirmed": [column(directory, "gossip/unconfirmed")[-1] for directory in directories],
                "env_steps": [column(directory, "env_steps")[-1] for directory in directories],
                "spread": spread(directories),
                "refused_graphs": eager,
            }
        finally:
            processes.close()
    if min(result["exchanges"]) < 10 or any(result["unconfirmed"]) or not result["spread"] <= CLOSE or eager:
        raise CheckFailed(f"a node on {device.type} and one on the CPU: {result}")
    return result


CHECKS: dict[str, Part] = {"graphs": graphs, "exchange": exchange}
TIMINGS: dict[str, Part] = {"overlap": cuda_timings.overlap, "compute": cuda_timings.compute, "pong": cuda_timings.pong}


def play(
    device: torch.device, parts: dict[str, Part], limit_s: float, write: Callable[[dict[str, Any]], None]
) -> dict[str, Any]:
    """Runs the parts. Returns their results, with the names of ``failed`` and ``left_out`` parts.

    ``write`` receives the results so far after every part.
    """
    began = time.monotonic()
    result: dict[str, Any] = {
        "device": _name(device),
        "torch": torch.__version__,
        "cores": len(os.sched_getaffinity(0)),
    }
    failed: dict[str, str] = {}
    left_out = list(parts)
    document: dict[str, Any] = {}
    for name, part in parts.items():
        started = time.monotonic()
        if started - began > limit_s:
            continue
        left_out.remove(name)
        try:
            result[name] = part(device)
        except Exception as error:  # the results of the other parts are still useful
            failed[name] = str(error) if isinstance(error, CheckFailed) else traceback.format_exc(limit=-4)
        print(
            f"{name}: {'FAILED' if name in failed else 'done'} after {time.monotonic() - started:.1f} s",
            file=sys.stderr,
            flush=True,
        )
        goals = {
            f"{each}: {goal}": met
            for each in parts
            for goal, met in (result[each].get("goals", {}) if each in result else {}).items()
        }
        missed = [goal for goal, met in goals.items() if not met]
        seconds = round(time.monotonic() - began, 1)
        document = result | {
            "seconds": seconds,
            "failed": failed,
            "left_out": left_out,
            "goals": goals,
            "goals_missed": missed,
        }
        write(document)
    return document


def _name(device: torch.device) -> str:
    return torch.cuda.get_device_name(device) if device.type == "cuda" else "cpu"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", type=Path, help="also write the JSON document to this file")
    parser.add_argument("--checks-only", action="store_true", help="skip the timings")
    parser.add_argument("--device", choices=("cuda", "cpu"), default="cuda")
    parser.add_argument("--parts", nargs="*", choices=(*CHECKS, *TIMINGS), help="run only these parts")
    parser.add_argument("--limit", type=float, default=LIMIT_S, help="start no further part after this many seconds")
    options = parser.parse_args()
    there = torch.cuda.is_available()
    device = torch.device("cuda" if there and options.device == "cuda" else "cpu")
    parts = CHECKS if options.checks_only or (not there and options.device == "cuda") else CHECKS | TIMINGS
    if options.parts:
        parts = {name: part for name, part in (CHECKS | TIMINGS).items() if name in options.parts}
    torch.set_flush_denormal(True)

    def write(document: dict[str, Any]) -> None:
        if options.json is not None:
            options.json.write_text(json.dumps(document, indent=2) + "\n", encoding="utf-8")

    result = play(device, parts, options.limit, write)
    print(json.dumps(result, indent=2))
    if device.type == "cpu":
        print(
            "tests.soak.cuda: torch finds no CUDA device here, or was not to use it: the CPU has been checked.",
            file=sys.stderr,
        )
    sys.exit(1 if result["failed"] else 2 if device.type == "cpu" else 0)


if __name__ == "__main__":
    main()
