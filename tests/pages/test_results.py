"""The figures in the sentences of the README and the results are those of the data."""

import math
import statistics

from tests.benchmarks import atari_games, pages, scaling
from tests.benchmarks.race import report as race
from tests.benchmarks.results import select
from tests.pages.markdown import MANUAL, PAGES

README = PAGES["README.md"]
RESULTS = MANUAL["results/README.md"]


def test_the_lead_in_the_race() -> None:
    results = pages.data("race")
    seconds = []
    for run in select(results, kind="run", contestant="zpala"):
        level = race.best_peer_return(results, run["game"])
        assert level is not None
        seconds.append(race.seconds_to_reach(run, level) or math.inf)
    lead = f"within {math.ceil(max(seconds) / 60)} minutes"
    assert lead in README
    assert f"{lead}, in both runs" in RESULTS


def test_the_atari_3_scores() -> None:
    runs = select(pages.data("atari-scores"), kind="game", budget=atari_games.ATARI_3.env_steps)
    learners = atari_games.atari_3_learners(runs)
    ours, ppo, rainbow = (atari_games.atari_3_percent(learners[name]) for name in ("zpala", "PPO", "Rainbow"))
    assert f"its Atari-3 score is {atari_games.atari_3_percent(learners['Rainbow, large network']):.0f} %" in README
    assert f"at most {math.ceil(max(run['cpu_s'] for run in runs) / 60)} minutes of one core" in RESULTS
    assert f"is {ours:.0f} % of human play" in README
    assert f"standard PPO has {ppo:.0f} %, and Rainbow {rainbow:.0f} %" in README
    large_ppo = atari_games.atari_3_percent(learners["PPO, large network"])
    assert f"score of {ours:.0f} %, where PPO has {ppo:.0f} %, or {large_ppo:.0f} % with a large" in RESULTS
    first, second = atari_games.atari_3_of_seeds(runs)
    assert f"The two seeds have {first:.0f} and {second:.0f} %" in RESULTS


def test_the_further_games_that_ppo_wins() -> None:
    runs = atari_games.runs_by_game(pages.data("atari-scores"), atari_games.FURTHER)
    ppo = atari_games.published_returns(atari_games.FURTHER.env_steps)["PPO"]
    lost = [game for game in runs if runs[game] and atari_games.mean_return(runs[game], "sampled") < ppo[game]]
    assert f"**is behind on {', '.join(lost[:-1])} and {lost[-1]}**" in MANUAL["results/papers.md"]
    count, total = (["no", "one", "two", "three", "four", "five", "six"][len(games)] for games in (lost, runs))
    assert f"On {total} random games, [PPO won {count}]" in README
    assert f"[{count} of {total} random games]" in RESULTS


def test_the_returns_before_and_after_the_change_of_pala() -> None:
    runs = select(pages.data("pala-change"), settings=[])
    page = MANUAL["results/papers.md"]
    for game in ("Pong", "Breakout"):
        before, after = select(runs, game=game)
        assert 10 * after["budget"] == 9 * before["budget"]  # Their CPU times come from different machines.
        assert f"{statistics.mean(after['sampled']):.1f} against {statistics.mean(before['sampled']):.1f}" in page
    before, after = (statistics.mean(run["sampled"]) for run in select(pages.data("pala-change"), game="DemonAttack"))
    assert f"scores {after:,.0f} on it, and version 0.5.0 scores {before:,.0f}" in page


def test_the_gain_of_more_nodes() -> None:
    results = pages.data("scaling")
    seeds = [scaling.speed_ups(results, run) for run in scaling.longest_runs(results, name="Breakout-16")]
    fewer_env_steps, less_time = (statistics.median(map(float, column)) for column in zip(*seeds, strict=True))
    assert f"{fewer_env_steps:.0f} times fewer steps each" in README
    assert f"{fewer_env_steps:.0f} times fewer env_steps each, in the median of {len(seeds)} runs" in RESULTS
    assert f"**estimated** {less_time:.0f} times less time" in RESULTS
    (sticky,) = scaling.longest_runs(results, name="sticky-Breakout-16")
    assert f"{scaling.speed_ups(results, sticky)[0]} times in one run" in README
    assert f"one run of 16 nodes needs {scaling.speed_ups(results, sticky)[0]} times fewer" in RESULTS
    (four_nodes,) = scaling.longest_runs(results, name="Breakout-4")
    assert f"Four nodes need {float(scaling.speed_ups(results, four_nodes)[0]):.0f} times fewer" in RESULTS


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
    assert kept in README
    assert kept in RESULTS


def test_the_speeds_beside_stable_baselines3() -> None:
    speeds = {(run["task"], run["learner"]): run["env_steps_per_s"] for run in pages.data("libraries")}
    ratios = {task: speeds[task, "zpala"] / speeds[task, "sb3"] for task, _ in speeds}
    assert ratios.pop("sac-images") < 1
    page = MANUAL["results/runtime.md"]
    assert f"{min(ratios.values()):.1f} to {max(ratios.values()):.1f} times as fast as stable-baselines3" in page
    assert f"SBX's DQN is {speeds['dqn-vectors', 'sbx'] / speeds['dqn-vectors', 'zpala']:.1f} times as fast" in page
