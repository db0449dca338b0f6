"""Generates the tables and curves of the results pages from their data: ``python -m tests.benchmarks.pages``."""

from tests.benchmarks import (
    allreduce,
    atari_games,
    atari_speed,
    bad_nodes,
    lock_and_averaging,
    many_simulators,
    papers,
    same_run,
    scaling,
)
from tests.benchmarks.batched import tables as batched
from tests.benchmarks.peers import __main__ as peers
from tests.benchmarks.race import report as race
from tests.benchmarks.results import RESULTS, Result, read_results, write_table
from tests.benchmarks.suite import __main__ as suite
from tests.benchmarks.suite import controllers


def data(name: str) -> list[Result]:
    return read_results(RESULTS / f"{name}.jsonl")


def tables() -> dict[str, dict[str, str]]:
    """Returns the tables of each page, by the name in the comment above them."""
    # A name with a hyphen is a variant of its task, such as one with another algorithm.
    plain_controllers = [run for run in data("controllers") if "-" not in run["task"]]
    return {
        "README.md": {
            "race": race.table(data("race")),
            "atari-3": atari_games.atari_3_table(data("atari-scores")),
            "further-games": atari_games.further_table(data("atari-scores")),
            "speed-up": scaling.table(data("scaling")),
            "peers": peers.table(data("peers")),
        },
        "papers.md": {
            "atari": papers.one_node_table(data("papers")),
            "games": papers.games_table(data("papers")),
            "speed": atari_speed.table(data("atari-speed")),
            "lock": lock_and_averaging.table(data("lock-and-averaging")),
        },
        "simulators.md": {
            "controllers": controllers.table(plain_controllers),
            "preset": suite.table(data("suite")),
            "published": papers.mujoco_table(data("published")),
            "same-run": same_run.table(data("same-run")),
        },
        "batched.md": {
            "learning": batched.learning(data("batched")),
            "speed": batched.speed(data("batched")),
            "laboratory": batched.laboratory(data("batched")),
        },
        "runtime.md": {
            "faults": bad_nodes.faults_table(data("bad-nodes")),
            "allreduce": allreduce.table(data("allreduce")),
        },
    }


def main() -> None:
    for page, page_tables in tables().items():
        for name, table in page_tables.items():
            write_table(RESULTS / page, name, table)
    race.draw(data("race"), RESULTS / "race.png")
    same_run.draw(data("same-run"), "film", RESULTS / "film-returns.png")
    many_simulators.draw(data("many-simulators"), "film", RESULTS / "many-simulators.png")


if __name__ == "__main__":
    main()
