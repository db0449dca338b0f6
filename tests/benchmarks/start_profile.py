"""Shows where the time goes between a command and its first updates, across the launcher and its first node.

    python -m tests.benchmarks.start_profile --env ALE/Pong-v5

The arguments are those of ``zpala launch``. Each line is a call of one of the ``STAGES``, with its start and duration.
"""

import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

STAGES = [
    "preflight_here",
    "LocalPlanner.__init__",
    "working_gpus",
    "NodeSetup.__init__",
    "choose_device",
    "create_algorithm",
    "Node._open_files",
    "build_collector",
    "EnvironmentPool.start",
    "OverlappingCollector.attach",
    "Node._join",
    "CudaRecorder.record",
    "Updater.learn",
]
UPDATES = 10  # Graphs are recorded within the first updates.
# Every Python process imports this module at its start.
SITE = """
import os, sys, time
monitoring, began, updates = sys.monitoring, {{}}, []

def on_start(code, offset):
    if code.co_qualname not in {stages} or len(updates) >= {updates}:
        return monitoring.DISABLE
    began[code] = time.monotonic()

def on_return(code, offset, value):
    if code not in began:
        return monitoring.DISABLE
    updates.extend([1] * (code.co_qualname == "Updater.learn"))
    with open({path!r}, "a") as file:
        print(began.pop(code), time.monotonic(), os.getpid(), code.co_qualname, file=file)

monitoring.use_tool_id(4, "start_profile")
monitoring.register_callback(4, monitoring.events.PY_START, on_start)
monitoring.register_callback(4, monitoring.events.PY_RETURN, on_return)
monitoring.set_events(4, monitoring.events.PY_START | monitoring.events.PY_RETURN)
"""


def main():
    with tempfile.TemporaryDirectory() as folder:
        calls = Path(folder, "calls.txt")
        calls.touch()
        Path(folder, "sitecustomize.py").write_text(SITE.format(stages=set(STAGES), updates=UPDATES, path=str(calls)))
        variables = {"PYTHONPATH": os.pathsep.join(filter(None, [folder, os.environ.get("PYTHONPATH")]))}
        command = [sys.executable, "-m", "zpala", "launch", *sys.argv[1:], "-n", "1", "--run-dir", f"{folder}/run"]
        began = time.monotonic()
        with subprocess.Popen(command, env=os.environ | variables, stdout=subprocess.DEVNULL) as launcher:
            while calls.read_text().count("Updater.learn") < UPDATES and launcher.poll() is None:
                time.sleep(0.1)
            launcher.send_signal(signal.SIGTERM)
        rows = [line.split() for line in calls.read_text().splitlines()]
    rows = sorted((float(start) - began, float(end) - began, int(pid), name) for start, end, pid, name in rows)
    print("start  seconds")
    for start, end, pid, name in rows:
        if end - start >= 0.02:
            print(f"{start:5.2f}  {end - start:7.2f}  {'launcher' if pid == launcher.pid else 'node':9}{name}")
    ends = [end for _, end, _, name in rows if name == "Updater.learn"]
    print(f"Update 1 has ended after {ends[0]:.2f} s, and update {len(ends)} after {ends[-1]:.2f} s.")


if __name__ == "__main__":
    main()
