"""Generates the tables and curves of the results pages from their data: ``python -m tests.benchmarks.pages``."""

from tests.benchmarks import (
    atari_games,
    atari_speed,
    bad_nodes,
    defaults,
    lock_and_averaging,
    many_simulators,
    papers,
    published,
    same_run,
    scaling,
)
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
        "papers.md": {
            "atari": papers.published_table(data("papers")),
            "games": papers.games_table(data("papers")),
            "atari-3": atari_games.atari_3_table(data("atari-scores")),
            "further-games": atari_games.further_table(data("atari-scores")),
            "speed-up": scaling.gain_table(data("scaling")),
            "speed": atari_speed.table(data("atari-speed")),
            "lock": lock_and_averaging.table(data("lock-and-averaging")),
        },
        "simulators.md": {
            "controllers": controllers.table(plain_controllers),
            "preset": suite.table(data("suite")),
            "published": published.table(data("published")),
            "defaults": defaults.table(data("defaults")),
            "same-run": same_run.table(data("same-run")),
        },
        "runtime.md": {
            "race": race.table(data("race")),
            "peers": peers.table(data("peers")),
        },
        "../concepts/exchange.md": {
            "faults": bad_nodes.faults_table(data("bad-nodes"), data("bad-nodes-unchecked")),
        },
    }


def main() -> None:
    for page, page_tables in tables().items():
        for name, table in page_tables.items():
            write_table(RESULTS / page, name, table)
    race.draw(data("race"), RESULTS / "race.png")
    same_run.draw(data("same-run"), "film", RESULTS / "film-returns.png")
    many_simulators.draw(data("many-simulators"), "film", RESULTS / "many-simulators.png")
    scaling.draw(data("scaling"), RESULTS / "scaling.png")
    papers.draw(data("papers"), papers.PICTURE)
    papers.draw_breakout(data("papers"), RESULTS / "breakout.png")
    atari_games.draw_atari_3(data("atari-scores"), RESULTS / "atari-3.png")
    peers.draw_kills(data("peers"), RESULTS / "kills.png")


if __name__ == "__main__":
    main()
