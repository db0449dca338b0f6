"""Generates the tables and curves of the results pages from their data: ``python -m tests.benchmarks.pages``."""

from __future__ import annotations

from tests.benchmarks import (
    allreduce,
    atari_speed,
    bad_nodes,
    default_plan,
    defaults,
    few_environments,
    libraries,
    lock_and_averaging,
    many_simulators,
    papers,
    published,
    same_run,
    scaling,
    scaling_rules,
    uneven,
)
from tests.benchmarks.peers import __main__ as peers
from tests.benchmarks.results import RESULTS, Result, read_results, write_table
from tests.benchmarks.suite import __main__ as suite
from tests.benchmarks.suite import controllers


def data(name: str) -> list[Result]:
    return read_results(RESULTS / f"{name}.jsonl")


def tables() -> dict[str, dict[str, str]]:
    """Returns the tables of each page, by the name in the comment above them."""
    return {
        "README.md": {
            "published": published.table(data("published")),
            "defaults": defaults.table(data("defaults")),
            "default-plan": default_plan.table(data("default-plan")),
            "few-environments": few_environments.table(data("few-environments")),
            "same-run": same_run.table(data("same-run")),
            "libraries": libraries.table(data("libraries")),
            "uneven": uneven.table(data("uneven")),
            "peers": peers.table(data("peers")),
            "kills": peers.kills_table(data("peers")),
            "healthy-nodes": bad_nodes.healthy_table(data("bad-nodes")),
            "allreduce": allreduce.table(data("allreduce")),
        },
        "../concepts/exchange.md": {
            "faults": bad_nodes.faults_table(data("bad-nodes"), data("bad-nodes-unchecked")),
        },
        "papers.md": {
            "atari": papers.published_table(data("papers")),
            "games": papers.games_table(data("papers")),
            "speed-up": scaling.table(data("scaling")),
            "rule": scaling.rule_table(data("scaling-minatar")),
            "both-rules": scaling_rules.table(data("scaling-rules")),
            "atari-5": scaling.atari_5_table(data("atari-scores")),
            "qbert": scaling.qbert_table(data("atari-scores")),
            "scaling": papers.scaling_table(data("papers")),
            "speed": atari_speed.table(data("atari-speed")),
            "lock": lock_and_averaging.table(data("lock-and-averaging")),
        },
        "simulators.md": {
            "controllers": controllers.table(data("controllers")),
            "preset": suite.table(data("suite")),
            "algorithms": suite.algorithms_table(data("suite")),
            "settings": suite.settings_table(data("suite")),
            "simulators": suite.simulators_table(data("suite")),
        },
    }


def main() -> None:
    for page, page_tables in tables().items():
        for name, table in page_tables.items():
            write_table(RESULTS / page, name, table)
    same_run.draw(data("same-run"), "film", RESULTS / "film-returns.png")
    many_simulators.draw(data("many-simulators"), "film", RESULTS / "many-simulators.png")
    scaling.draw(data("scaling"), RESULTS / "scaling.png")
    papers.draw(data("papers"), papers.PICTURE)


if __name__ == "__main__":
    main()
