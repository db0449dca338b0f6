"""The figures in the sentences of the README and the results are those of the data, and name their commits."""

import math
import re
from statistics import fmean

from tests.benchmarks import atari_games, pages, scaling
from tests.benchmarks.race import report as race
from tests.benchmarks.results import commits, select
from tests.benchmarks.stand_ins import ENV_STEPS_PER_S
from tests.pages.markdown import MANUAL, PAGES

README = PAGES["README.md"]
RESULTS = MANUAL["results/README.md"]


def row_of_readme(figure: str) -> str:
    (row,) = [line for line in README.splitlines() if figure in line]
    return row


def test_the_time_and_the_speeds_on_a_gpu() -> None:
    runs = pages.data("gpu")
    emulators, pong, cpu = (select(runs, part=part)[0] for part in ("emulators", "pong", "cpu"))
    row = row_of_readme(f"learns Pong in {pong['reached_s']:.0f} s")
    assert f"{pong['sps'] / cpu['sps']:.1f} times the steps" in row
    assert row.endswith(f"| {pong['commit']} |")
    assert f"{pong['sps'] / emulators['sps']:.2f} of its emulators' rate" in RESULTS
    assert all(f" {run['sps']:,} " in RESULTS for run in runs)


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


def test_the_lead_in_the_race() -> None:
    results = pages.data("race")
    for game in race.games_of(results):
        share = f"{100 * race.mean_of_zpala(results, game) / race.best_peer_return(results, game):.0f} % on {game}"
        assert row_of_readme(share).endswith(f"| {commits(select(results, contestant='zpala'))} |")
        assert share in RESULTS


def test_the_atari_3_scores() -> None:
    runs = select(pages.data("atari-scores"), budget=atari_games.ATARI_3.env_steps)

    def scores_of(runs):
        learners = atari_games.atari_3_learners(runs)
        return {name: round(atari_games.atari_3_percent(returns)) for name, returns in learners.items()}

    scores = scores_of(runs)
    assert row_of_readme(f"is {scores['zpala']} % of human play").endswith(f"| {commits(runs)} |")
    for network, ending in (("standard", ""), ("large", ", large network")):
        published = [str(scores[learner + ending]) for learner in ("PPO", "simplified Rainbow", "IQN")]
        assert re.findall(r"(\d+) %", row_of_readme(f"| {network} |")) == published
    assert f"at most {math.ceil(max(run['cpu_s'] for run in runs) / 60)} minutes of one core" in RESULTS
    first, second = (scores_of(select(runs, seed=seed))["zpala"] for seed in sorted({run["seed"] for run in runs}))
    assert f"The two seeds have {first} and {second} %" in RESULTS


def test_the_further_games_that_ppo_wins() -> None:
    runs = atari_games.runs_by_game(pages.data("atari-scores"), atari_games.FURTHER)
    ppo = atari_games.published_returns(atari_games.FURTHER.env_steps)["PPO"]
    lost = [game for game in runs if atari_games.mean_return(runs[game], "sampled") < ppo[game]]
    assert f"**is behind on {', '.join(lost[:-1])} and {lost[-1]}**" in RESULTS
    count, total = (["no", "one", "two", "three", "four", "five", "six"][len(games)] for games in (lost, runs))
    assert f"On {total} random games, [PPO wins {count}]" in README


def test_the_gain_of_more_nodes() -> None:
    results = pages.data("scaling")
    (run,) = scaling.longest_runs(results, name="sticky-Breakout-16")
    fewer_env_steps, less_time = scaling.speed_ups(results, run)
    assert row_of_readme(f"{fewer_env_steps} times fewer steps each").endswith(f"| {run['commit']} |")
    assert f"{fewer_env_steps} times fewer env_steps each. That is an **estimated** {less_time} times less" in RESULTS


def test_the_returns_of_the_planned_nodes():
    for run in pages.data("budgets"):
        error = race.standard_error(run["sampled"])
        assert f"| {run['nodes']}, as planned | {fmean(run['sampled']):,.0f} ± {error:,.0f} |" in RESULTS


def test_the_suspicions_of_healthy_nodes() -> None:
    runs = [run for run in pages.data("bad-nodes") if run["arm"].split(":")[1] in ("none", "events")]
    assert not any(run["outvoted"] or run["repairs"] for run in runs)
    assert f"None was ended or repaired in {len(runs)} runs" in MANUAL["results/runtime.md"]
    assert f"There were {sum(run['suspicions'] for run in runs)} *suspicions*" in MANUAL["results/runtime.md"]


def test_the_speeds_beside_rllib() -> None:
    (ours,) = select(pages.data("peers"), trainer="zpala", machines=8)
    (rllib,) = select(pages.data("peers"), trainer="rllib", machines=8)
    assert f"{ours['env_steps_per_s'] / rllib['env_steps_per_s']:.1f} times as fast as RLlib's" in RESULTS
    kept = f"{100 * ours['first_killed']['env_steps_per_s'] / ours['env_steps_per_s']:.0f} % of its speed"
    assert row_of_readme(kept).endswith(f"| {ours['commit']} |")
    assert kept in RESULTS


def test_the_commits_after_a_link_to_data_are_those_of_the_data() -> None:
    text = "".join(page for name, page in MANUAL.items() if name.startswith("results/"))
    links = re.findall(r"\]\(([\w-]+)\.jsonl\)[,;] (commit[^)]*)", text)
    assert links
    for name, words in links:
        assert set(re.findall(r"\b[0-9a-f]{7,8}\b", words)) <= {run["commit"] for run in pages.data(name)}, name


def test_only_the_changelog_and_the_page_on_stability_name_versions() -> None:
    naming = [name for name, text in PAGES.items() if re.search(r"(?<![\d.])0\.\d+\.0(?!\.?\d)", text)]
    assert naming == ["CHANGELOG.md", "examples/docs/reference/stability.md"]
