"""The verdict on an agent against the controller, and the plot of their episodes."""

import csv
import json
import re
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from typer.testing import CliRunner

import zpala
from tests.environments.tank import STEPS
from tests.results.test_evaluate import parameters_of, save
from zpala.cli.commands import app
from zpala.config.precedence import load_config
from zpala.results.controller_comparison import compare
from zpala.results.evaluate import EvaluationOptions, evaluate_runs
from zpala.runs.model_ranking import Outcome

TANK = "tests.environments.tank"


def untrained(run: Path, controller: str = "steady", *, compare_only: bool = True, **args: object) -> Path:
    settings = {"id": f"{TANK}:Tank", "controller": f"{TANK}:{controller}", "args": args, "workers": 0, "num_envs": 3}
    settings["compare_only"] = compare_only
    config = load_config(
        None, {f"environment.{name}": value for name, value in settings.items()} | {"network.hidden_sizes": [8]}
    )
    save(run, "n0", config, parameters_of(config, 0))
    return run


def outcomes(returns: Any, crashed: bool = False) -> list[Outcome]:
    return [{"return": value, "crashed": crashed, "length": 10} for value in returns]


def test_both_play_the_same_scenarios_whatever_their_actions_draw(tmp_path: Path) -> None:
    np.random.seed(3)
    expected = np.random.RandomState(3).uniform()
    evaluation = zpala.evaluate(untrained(tmp_path, noise=0.3), episodes=10)
    assert np.random.uniform() == expected, "the user's generator is as before"
    controller, agent = ([outcome["env/target"] for outcome in score.outcomes] for score in evaluation.scores)
    assert controller == agent
    assert len(set(agent)) == 10
    returns = np.array([[outcome["return"] for outcome in score.outcomes] for score in evaluation.scores])
    differences = returns[1] - returns[0]
    margin = 2.262 * differences.std(ddof=1) / np.sqrt(10)
    assert evaluation.comparison is not None
    assert evaluation.comparison.interval == pytest.approx(differences.mean() + np.array([-margin, margin]), abs=1e-3)
    assert "the agent is worse than the controller" in evaluation.table()
    assert json.loads(evaluation.json())["comparison"]["verdict"] == "worse"


def test_a_deterministic_simulator_has_a_verdict_without_an_interval(tmp_path: Path) -> None:
    run = untrained(tmp_path, is_fixed=True)
    comparison = zpala.evaluate(run, episodes=4, controller=0).comparison
    assert comparison is not None
    assert (comparison.verdict, comparison.interval, comparison.controller) == ("better", None, -STEPS)
    assert "one episode can't tell" in zpala.evaluate(run, episodes=1).table()


def test_crashing_early_is_not_better() -> None:
    comparison = compare([outcomes([-10.0] * 5, crashed=True)], outcomes([-100.0] * 5))
    assert comparison.verdict == "worse"
    assert "5 of its episodes and 0 of the controller's have crashed" in comparison.describe()


def test_a_better_agent_does_not_hide_its_one_disaster() -> None:
    lost = {"return": 20.0, "crashed": False, "length": 3, "seed": 77}
    comparison = compare([[*outcomes([110.0] * 99), lost]], outcomes([100.0] * 100))
    assert comparison.verdict == "better"
    assert comparison.describe().splitlines()[1] == (
        "it won 99 episodes and lost 1; where it did worst in comparison, it had 20 against 100; "
        "1 of its episodes ended early, and 0 of the controller's"
    )
    assert comparison.next_steps("zpala {} RUN".format) == ["worst episode: zpala plot RUN --episode --seed 77"]


def test_the_advised_number_of_episodes_decides_a_small_lead() -> None:
    keep, more = compare([outcomes([3.0, -2.0] * 5)], outcomes([0.0] * 10)).next_steps(str)
    assert keep.startswith("keep your controller")
    episodes = int(more.split()[-1])
    assert compare([outcomes([3.0, -2.0] * (episodes // 2))], outcomes([0.0] * episodes)).verdict == "better"


def test_the_printed_command_draws_the_worst_episode(tmp_path: Path) -> None:
    run = untrained(tmp_path)
    output = CliRunner().invoke(app, ["eval", str(run), "--episodes", "12", "--controller", "0.9"]).output
    ((agent, controller),) = re.findall(r"it had (\S+) against (\S+)", output)
    (command,) = re.findall(r"worst episode: zpala (.*)", output)
    drawn = CliRunner().invoke(app, [*command.split(), "--show", "reward"]).output
    assert f"agent: return {agent}\ncontroller: return {controller}\n" in drawn


def test_a_policy_keeps_its_own_controller_whichever_it_is_compared_with(tmp_path: Path) -> None:
    run = untrained(tmp_path, compare_only=False)
    own, agent = zpala.evaluate(run, episodes=4).scores
    other, same_agent = zpala.evaluate(run, episodes=4, controller=0).scores
    assert other.mean < own.mean
    assert own.outcomes == agent.outcomes == same_agent.outcomes
    policy = zpala.load_policy(run)
    observation = {"level": np.zeros(1), "target": np.full(1, 1.5)}
    assert (policy(observation), policy(observation, controller_action=0.25)) == (0.75, 0.25)


def test_large_returns_are_described_without_an_exponent() -> None:
    text = compare([outcomes([-2.5] * 5)], outcomes([-12_002.5] * 5)).describe()
    assert "return -2.5 against -12002, a difference of +12000" in text


@pytest.mark.slow
def test_a_noisy_controller_differs_from_itself_in_a_twentieth_of_the_trials(tmp_path: Path) -> None:
    """Of 600 trials, 30 +- 5.3 are expected. With several seeds, the interval errs on the safe side."""
    run = untrained(tmp_path, "shaky")
    short = {"environment.max_episode_steps": 2}
    evaluations = [
        evaluate_runs([run], EvaluationOptions(3_000), players="controller", overrides=short) for _ in range(4)
    ]
    plays = [evaluation.scores[0].outcomes for evaluation in evaluations]

    def false_verdicts(seeds: int) -> int:
        trials = [[play[first : first + 5] for play in plays] for first in range(0, 3_000, 5)]
        return sum(compare(trial[1 : 1 + seeds], trial[0]).verdict != "not distinguishable" for trial in trials)

    print(f"of 600 trials: {false_verdicts(1)} with one seed, {false_verdicts(3)} with three")
    assert 10 <= false_verdicts(1) <= 54
    assert false_verdicts(3) <= 54


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "last_names"),
    [
        (
            {"id": "tests.environments.test_scripted_controller:tanks", "args": {"mode": "SAME_STEP"}},
            ["action", "reward", "info.target"],
        ),
        (
            {"id": "tests.rl.parallel_environments:Scripted", "args": {"script": {"a": "++T.", "b": ".++T"}}},
            ["reward of a", "reward of b", "info.steps", "info.left_at"],
        ),
    ],
)
def test_the_plot_follows_a_vector_environment_and_many_agents(
    tmp_path: Path, settings: dict[str, Any], last_names: list[str]
) -> None:
    overrides = {f"environment.{name}": value for name, value in {"controller": 0, "workers": 0, **settings}.items()}
    config = load_config(None, overrides | {"network.hidden_sizes": [8]})
    save(tmp_path, "n0", config, parameters_of(config, 0))
    with zpala.plot_episode(tmp_path).with_suffix(".csv").open(encoding="utf-8") as file:
        rows = [row for row in csv.DictReader(file) if row["player"] == "controller"]
    assert list(rows[0])[-len(last_names) :] == last_names
    assert len(rows) == zpala.evaluate(tmp_path, episodes=1).scores[0].length


def test_the_plot_has_the_steps_of_both_in_the_units_of_the_environment(tmp_path: Path) -> None:
    run = untrained(tmp_path / "run", noise=0.3)
    plot_file = zpala.Run(run).plot_episode(tmp_path / "episode.svg", show=["action", "observation.l*,info.target"])
    with plot_file.with_suffix(".csv").open(encoding="utf-8") as file:
        rows = list(csv.DictReader(file))
    names = ["observation.level", "observation.target", "action", "reward", "info.target"]
    assert list(rows[0]) == ["player", "step", *names]
    assert [row["player"] for row in rows] == ["agent"] * STEPS + ["controller"] * STEPS
    assert len({row["info.target"] for row in rows}) == 1
    level, target, action, reward, _ = np.array([[float(row[name]) for row in rows] for name in names])
    np.testing.assert_allclose(reward, -np.abs(0.5 * level + action - target), atol=1e-5)
    np.testing.assert_allclose(action[STEPS:], target[STEPS:] / 2, atol=1e-5)
    text = plot_file.read_text(encoding="utf-8")
    assert [name for name in names if f"<!-- {name} -->" in text] == ["observation.level", "action", "info.target"]
    assert text.count('id="axes_') == 2

    result = CliRunner().invoke(app, ["plot", str(run), "--episode", "--show", "pressure"])
    assert "It has observation.level, observation.target, action" in f"{result.output}{result.exception}"
