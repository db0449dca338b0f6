"""Replaces ``python -m zpala`` in the tests of ``launch``: prints the output of a node, and ends as planned.

The plan is the file plan.json beside the run directory: node name -> what to do. The pipe "ready" beside it joins two nodes.
"""

from __future__ import annotations

import json
import multiprocessing
import os
import signal
import sys
import time
from collections.abc import Sequence
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any


def say(**event: Any) -> None:
    print(json.dumps(event), flush=True)


def main(connection: Connection, arguments: Sequence[str]) -> None:
    sys.exit(follow_plan(arguments))


def signal_launch(number: int) -> None:
    launch = multiprocessing.parent_process()
    assert launch is not None
    assert launch.pid is not None
    os.kill(launch.pid, number)


def follow_plan(arguments: Sequence[str]) -> int:
    assert arguments[0] == "node"
    name = arguments[arguments.index("--name") + 1]
    run = Path(arguments[arguments.index("--run-dir") + 1])
    assert os.environ["ZPALA_LOG_FORMAT"] == "json"
    assert "ZPALA_LR" not in os.environ
    assert (run / "hosts.txt").read_text().count("127.0.0.1:") == 2
    plan = json.loads((run.parent / "plan.json").read_text())[name]
    say(event="log", level="INFO", text=f"{name} is here")
    row = {"node": name, "env_steps": 500, "cluster_env_steps": 1000, "charts/SPS": 250.0, "gossip/averaged": 1, "gossip/live": 1}
    match plan:
        case int():
            if plan == 0:
                say(event="metrics", **row, **{"charts/episodic_return": 99.5, "charts/cluster_return": 98.5, "phase": "running"})
                say(event="summary", node=name, reason="target", env_steps=500)
            else:
                print("what went wrong", file=sys.stderr)
            return plan
        case "wait":  # until SIGTERM, which ends it at once
            (run / f"{name}.pid").write_text(str(os.getpid()))
            say(event="log", level="WARNING", text=f"{name}: waits")
            signal.pause()
        case "obey":  # leave in order when told
            signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT, signal.SIGTERM})
            say(event="metrics", **row)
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
            told = signal.sigtimedwait({signal.SIGINT, signal.SIGTERM}, 30.0 if other == "obey" else 1.0)
            if told:
                return 128 + told.si_signo
            say(event="summary", node=name, reason="budget")
        case "stopped":  # by zpala stop
            say(event="metrics", **row)
            say(event="summary", node=name, reason="signal")
            return 75
        case "exit":  # its environment calls exit
            print("no licence", end="", file=sys.stderr)
        case "deaf":  # hears nothing but SIGKILL
            signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT, signal.SIGTERM})
            (run.parent / "ready").write_text("")
            signal.sigwait({signal.SIGUSR1})
    return 0
