"""Replaces ``zpala node`` in the tests of ``launch``: writes the files of a node, and ends as planned.

The plan is the file plan.json beside the run directory: node name -> what to do.
The pipe "ready" beside it joins two nodes.
"""

import json
import logging
import multiprocessing
import os
import signal
import sys
import time
from collections.abc import Sequence
from contextlib import closing
from multiprocessing.connection import Connection
from pathlib import Path

from tests.waiting import LIMIT_S, wait_until
from zpala.gossip.messages import EndReason
from zpala.node.reporting.console import Console
from zpala.runs.directory import NodeDirectory, create_node_directory
from zpala.runs.log_file import FOLLOWED_VARIABLE
from zpala.runs.metrics_log import MetricsLog, Row

_log = logging.getLogger("zpala.fake")


def main(connection: Connection, preflight: object, arguments: Sequence[str]) -> None:
    with Console(followed=FOLLOWED_VARIABLE in os.environ) as console:
        sys.exit(start(arguments, console))


def signal_launch(number: int) -> None:
    launch = multiprocessing.parent_process()
    assert launch is not None
    assert launch.pid is not None
    os.kill(launch.pid, number)


def start(arguments: Sequence[str], console: Console) -> int:
    assert arguments[0] == "node"
    name = arguments[arguments.index("--name") + 1]
    run = Path(arguments[arguments.index("--run-dir") + 1])
    assert "ZPALA_RESUME" not in os.environ
    assert (run / "hosts.txt").read_text().count("127.0.0.1:") == 2
    plan = json.loads((run.parent / "plan.json").read_text())[name]
    _log.info("%s builds", name)
    if plan == "early":  # fails before it has a directory
        _log.error("no such simulator")
        return 7
    if plan == "exit early":  # its environment calls exit when it is imported
        return 0
    directory = create_node_directory(run, name, config_toml="", hosts_text="", resume="--resume" in arguments)
    console.log_to(Path("/dev/full") if plan == "full" else directory.log_path)
    _log.info("%s is here", name)
    with closing(MetricsLog(directory.path, tensorboard=False)) as metrics:
        status = follow_plan(plan, directory, metrics)
    directory.finish(status)
    return status


def follow_plan(plan: int | str, directory: NodeDirectory, metrics: MetricsLog) -> int:
    name = directory.path.name
    run = directory.path.parents[1]
    row: Row = {
        "node": name,
        "env_steps": 500,
        "cluster_env_steps": 1000,
        "charts/SPS": 250.0,
        "gossip/averaged": 1,
        "gossip/live": 1,
    }
    match plan:
        case int():
            if plan == 0:
                metrics.log({**row, "charts/episodic_return": 99.5, "charts/cluster_return": 98.5, "phase": "running"})
                directory.record(reason=EndReason.TARGET)
            else:
                print("what went wrong", file=sys.stderr)
            return plan
        case "alone":  # finishes without ever having heard of the other node
            signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})  # The launcher would stop the slower one.
            # The launcher takes a row that comes before it has seen the start for one of an earlier process.
            wait_until((run.parent / f"{name}.seen").exists)
            metrics.log({**row, "gossip/unmet": "1" if name == "n0" else "0"})
            directory.record(reason=EndReason.BUDGET)
        case "killed" | "killed once" | "killed, then late":
            with (run / f"{name}.starts").open("a") as starts:
                starts.write("x")
            if plan == "killed" or (run / f"{name}.starts").read_text() == "x":
                os.kill(os.getpid(), signal.SIGKILL)
            (run.parent / "ready").write_text("")
            if plan == "killed, then late":  # waits for its peers
                signal.pause()
            return follow_plan(0, directory, metrics)
        case "patient":  # finishes when the other one is ready
            (run.parent / "ready").read_text()
            if json.loads((run.parent / "plan.json").read_text())["n1"] == "killed once":
                wait_until(lambda: (run / "nodes/n1/metrics.jsonl").exists())
            return follow_plan(0, directory, metrics)
        case "fail" | "full":
            _log.error("the arm is broken", exc_info=ValueError("its joint"))
            return 7
        case "wait":  # until SIGTERM, which ends it at once
            (run / f"{name}.pid").write_text(str(os.getpid()))
            _log.warning("%s: waits", name)
            signal.pause()
        case "obey":  # leave in order when told
            signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT, signal.SIGTERM})
            metrics.log(row)
            (run.parent / "ready").write_text("")
            return 128 + signal.sigwait({signal.SIGINT, signal.SIGTERM})
        case "interrupt":  # presses Ctrl-C as soon as the other one is ready, then leaves in order
            signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT, signal.SIGTERM})
            (run.parent / "ready").read_text()
            for _ in range(2):  # a terminal signals the group, and a tool the process
                signal_launch(signal.SIGINT)
                time.sleep(0.1)
            return 128 + signal.sigwait({signal.SIGINT, signal.SIGTERM})
        case "hangup":  # the terminal closes once the other one is ready or over; leaves in order if told to
            signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT, signal.SIGTERM})
            other = json.loads((run.parent / "plan.json").read_text())["n1"]
            if other == "obey":
                (run.parent / "ready").read_text()
            signal_launch(signal.SIGHUP)
            told = signal.sigtimedwait({signal.SIGINT, signal.SIGTERM}, LIMIT_S if other == "obey" else 1.0)
            if told:
                return 128 + told.si_signo
            directory.record(reason=EndReason.BUDGET)
        case "stopped":  # by zpala stop
            metrics.log(row)
            directory.record(reason=EndReason.SIGNAL)
            return 75
        case "exit":  # its environment calls exit
            print("no licence", end="", file=sys.stderr)
        case "deaf":  # hears nothing but SIGKILL
            signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT, signal.SIGTERM})
            (run.parent / "ready").write_text("")
            signal.sigwait({signal.SIGUSR1})
    return 0
