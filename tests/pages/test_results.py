"""The numbers in the README and the results are those of the data. The words around them are free to change."""

import math
import re
from statistics import fmean

from tests.benchmarks import atari_games, pages, scaling
from tests.benchmarks.race import report as race
from tests.benchmarks.race.contestants import CONTESTANTS
from tests.benchmarks.results import Result, select
from tests.benchmarks.stand_ins import ENV_STEPS_PER_S
from tests.pages.markdown import MANUAL, PAGES, anchors

README = PAGES["README.md"]


def numbers(text: str) -> set[str]:
    """Returns the numbers that stand alone in ``text``, without those in names and commits."""
    return set(re.findall(r"(?<![\w.,-])\d[\d,]*(?:\.\d+)?(?<!,)(?![\w-]|[.,]\d)", text))


def section(data: str, position: int = 0) -> str:
    """Returns a section of the results that links to the file ``data``. ``position`` chooses among several."""
    parts = [
        part for name, page in MANUAL.items() if name.startswith("results/") for part in re.split("(?m)^(?=## )", page)
    ]
    return [part for part in parts if f"]({data}.jsonl)" in part][position]


def summary_in_readme(result: str) -> str:
    """Returns the README's line that links to the section ``result``."""
    (anchor,) = anchors(result)
    (line,) = [line for line in README.splitlines() if f"#{anchor})" in line]
    return line


def mean_and_error(run: Result) -> set[str]:
    return {f"{fmean(run['sampled']):,.0f}", f"{race.standard_error(run['sampled']):,.0f}"}


def test_the_time_and_the_speeds_on_a_gpu() -> None:
    runs = pages.data("gpu")
    emulators, pong = (select(runs, part=part)[0] for part in ("emulators", "pong"))
    seconds = f"{pong['reached_s']:.0f}"
    assert seconds in numbers(summary_in_readme(section("gpu")))
    assert {seconds, *(f"{run['sps']:,}" for run in runs)} <= numbers(section("gpu"))
    assert f"{pong['sps'] / emulators['sps']:.2f}" in numbers(section("stand-ins"))


def test_the_speeds_with_stand_ins():
    runs = pages.data("stand-ins")
    for run in runs:
        alike = select(runs, cpu=run["cpu"], acts=run["acts"], games=run["games"])
        sps, cpu_us = (fmean(other[name] for other in alike) for name in ("sps", "cpu_us"))
        assert f"| {sps / ENV_STEPS_PER_S:.2f}, {cpu_us:.0f} µs |" in MANUAL["results/runtime.md"]


def test_the_returns_of_other_networks():
    for run in pages.data("networks"):
        returns = f"{fmean(run['sampled']):.1f} ± {race.standard_error(run['sampled']):.1f}"
        assert f"| `{run['options']}` | {run['budget']:,} | {returns} |" in MANUAL["results/runtime.md"]


def test_the_scores_of_the_race() -> None:
    runs = select(pages.data("race"), kind="run")
    rows = [line for line in README.splitlines() if line.startswith("|")]
    names = {contestant.title: name for name, contestant in CONTESTANTS.items()}
    shown = {name: row for row in rows for title, name in names.items() if row.lstrip("|* ").startswith(title)}
    assert {"zpala"} < shown.keys()
    for name, row in shown.items():
        breakout, kung_fu = (
            fmean(fmean(run["evaluation"]) for run in select(runs, contestant=name, game=game))
            for game in ("Breakout", "KungFuMaster")
        )
        assert {f"{breakout:.1f}", f"{kung_fu:,.0f}"} <= numbers(row), name


def test_the_atari_3_scores() -> None:
    runs = select(pages.data("atari-scores"), budget=atari_games.ATARI_3.env_steps)

    def scores_of(runs):
        learners = atari_games.atari_3_learners(runs)
        return {name: f"{atari_games.atari_3_percent(returns):.0f}" for name, returns in learners.items()}

    scores = scores_of(runs)
    percentages = re.findall(r"(\d+) %", summary_in_readme(section("atari-scores")))
    assert percentages == [scores[name] for name in ("zpala", "PPO", "IQN", "IQN, large network")]
    seeds = {scores_of(select(runs, seed=run["seed"]))["zpala"] for run in runs}
    minutes = str(math.ceil(max(run["cpu_s"] for run in runs) / 60))
    assert {minutes, *seeds} <= numbers(section("atari-scores"))


def test_the_number_of_further_games_that_ppo_wins() -> None:
    runs = atari_games.runs_by_game(pages.data("atari-scores"), atari_games.FURTHER)
    ppo = atari_games.published_returns(atari_games.FURTHER.env_steps)["PPO"]
    lost = [game for game in runs if atari_games.mean_return(runs[game], "sampled") < ppo[game]]
    result = section("atari-scores", 1)
    assert {str(len(lost)), str(len(runs))} <= numbers(result) & numbers(summary_in_readme(result))


def test_the_gain_of_more_nodes() -> None:
    results = pages.data("scaling")
    one, many = (select(results, kind="run", nodes=nodes)[0] for nodes in (1, 16))
    env_steps = [scaling.env_steps_to_level(results, run) for run in (one, many)]
    minutes = [
        steps / scaling.speed_of(results, run["name"]) / 60 for steps, run in zip(env_steps, (one, many), strict=True)
    ]
    level = f"{one['curve'][-1][1]:.0f}"
    assert {level, *(f"{slow / fast:.1f}" for slow, fast in (env_steps, minutes))} <= numbers(section("scaling"))
    assert {level, *(f"{value:.1f}" for value in minutes)} <= numbers(summary_in_readme(section("scaling")))


def test_the_returns_of_the_planned_nodes():
    (one_node,) = select(pages.data("many-games"), game="Breakout", settings=[])
    for run in (one_node, *pages.data("budgets")):
        assert mean_and_error(run) <= numbers(section("budgets"))


def test_the_speeds_of_a_gpu_node_with_peers():
    runs = pages.data("gpu-node-links")
    for run in runs:
        exchanges = f"{run['exchanges_per_update']} " if run["exchanges_per_update"] else ""
        assert f"| {run['games']} | {run['case']} | {run['sps']:,} | {exchanges}|" in section("gpu-node-links")
    alone, with_peer = (max(run["sps"] for run in select(runs, case=case)) for case in ("no peer", "one machine"))
    assert f"{8 * with_peer / alone:.1f}" in numbers(section("gpu-node-links"))


def test_the_returns_of_eight_gpu_nodes():
    for run in pages.data("gpu-nodes"):
        returns = f"{fmean(run['sampled']):.1f} ± {race.standard_error(run['sampled']):.1f}"
        assert f"| {run['budget']:,} | {run['exchanges_per_update']} | {returns} |" in section("gpu-nodes")


def test_the_returns_of_a_gpu_node_with_and_without_cpu_nodes():
    for run in pages.data("mixed-nodes"):
        returns = {f"{fmean(run['sampled']):.1f}", f"{race.standard_error(run['sampled']):.1f}"}
        assert {str(run["node_updates"][0]), *returns} <= numbers(section("mixed-nodes"))


def test_the_suspicions_of_healthy_nodes() -> None:
    runs = [run for run in pages.data("bad-nodes") if run["arm"].split(":")[1] in ("none", "events")]
    assert not any(run["outvoted"] or run["repairs"] for run in runs)
    sentences = re.sub(r"(?m)^\|.*", "", section("bad-nodes"))
    assert {str(len(runs)), str(sum(run["suspicions"] for run in runs))} <= numbers(sentences)


def test_the_speed_after_two_machines_have_died() -> None:
    (ours,) = select(pages.data("peers"), trainer="zpala", machines=8)
    kept = f"{100 * ours['first_killed']['env_steps_per_s'] / ours['env_steps_per_s']:.0f}"
    assert kept in numbers(section("peers")) & numbers(summary_in_readme(section("peers")))


def test_the_commits_after_a_link_to_data_are_those_of_the_data() -> None:
    text = "".join(page for name, page in MANUAL.items() if name.startswith("results/"))
    links = re.findall(r"\]\(([\w-]+)\.jsonl\)[,;] (commit[^)]*)", text)
    assert links
    for name, words in links:
        assert set(re.findall(r"\b[0-9a-f]{7,8}\b", words)) <= {run["commit"] for run in pages.data(name)}, name


def test_only_the_changelog_and_the_page_on_stability_name_versions() -> None:
    naming = [name for name, text in PAGES.items() if re.search(r"(?<![\d.])0\.\d+\.0(?!\.?\d)", text)]
    assert naming == ["CHANGELOG.md", "examples/docs/reference/stability.md"]
