"""The soak tests of ``zpala launch --peers``. They need root, sshd and tcpdump.

python -m tests.soak.machines faults     # all faults in one run; the link is cut for a minute
python -m tests.soak.machines start      # seconds to the first update of 16 machines, also by hand
python -m tests.soak.machines clear      # without keys, the search in a capture finds parameters
"""

import argparse
import shutil
import tempfile
import time
from contextlib import closing
from pathlib import Path

from tests.end_to_end.processes import ZPALA, Processes
from tests.end_to_end.test_machines import Desk, captured, parameters_in, survive_everything
from tests.faults.machines import Computer, Site, site
from tests.runs.test_manifest import untrained
from tests.waiting import wait_until

LIMIT_S = 400.0
SETTINGS = ("--preset", "cartpole", "--set", "run.log_interval_s=0.1", "--set", "gossip.start_timeout_s=300")


def start_by_hand(place: Site, processes: Processes, *options: object) -> None:
    """Starts all nodes at once, without ssh or keys, as if the files had been copied before."""
    for machine in place.machines:
        arguments = ("node", "--peers", place.project / "hosts.txt", "--insecure", *SETTINGS)
        processes(*arguments, *options, command=(*machine.at_home, *ZPALA), cwd=machine.home)


def has_updated(machine: Computer) -> bool:
    patterns = ("runs/*/nodes/*/metrics.jsonl", "zpala-runs/*/*/run/nodes/*/metrics.jsonl")
    return any(file.stat().st_size for pattern in patterns for file in machine.home.glob(pattern))


def start_time(folder: Path, size: int, *, by_hand: bool) -> float:
    """Returns the seconds from the command until every node has made an update."""
    with site(folder, size) as place, closing(Processes(folder)) as processes:
        place.boot()
        desk = Desk(place, processes)
        began = time.monotonic()
        if by_hand:
            start_by_hand(place, processes)
        else:
            desk.zpala("launch", "--peers", "../hosts.txt", *SETTINGS)
        wait_until(lambda: all(map(has_updated, place.machines)), LIMIT_S)
        return time.monotonic() - began


def parameters_without_keys(folder: Path, processes: Processes) -> int:
    with site(folder, 2) as place:
        old = untrained(folder / "old")
        with captured(place.machines[0], processes, folder / "capture"):
            start_by_hand(place, processes, "--init-from", old)
            wait_until(lambda: all(map(has_updated, place.machines)), LIMIT_S)
        return parameters_in(folder / "capture", old / "nodes/n0")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("trial", choices=("faults", "start", "clear"))
    parser.add_argument("--machines", type=int, default=16)
    parser.add_argument("--pairs", type=int, default=2)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as name, closing(Processes(Path(name))) as processes:
        folder = Path(name)
        if options.trial == "faults":
            survive_everything(folder, processes, cut_s=60.0)
            print("the run has finished, and the desk has all its files")
        elif options.trial == "clear":
            chunks = parameters_without_keys(folder, processes)
            print(f"{chunks} pieces of the model are in the clear")
        else:
            for by_hand in (True, False) * options.pairs:
                seconds = start_time(folder / "site", options.machines, by_hand=by_hand)
                print(f"{'by hand' if by_hand else 'zpala launch'}: {seconds:.1f} s", flush=True)
                shutil.rmtree(folder / "site")


if __name__ == "__main__":
    main()
