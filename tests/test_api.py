"""``import zpala``: a script trains, loads the policy and evaluates it."""

import inspect
import json
import os
import pickle
import random
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import gymnasium
import numpy as np
import pytest
import torch
from gymnasium.wrappers import NormalizeObservation
from typer.main import get_command

import zpala
from tests.end_to_end.processes import Processes
from tests.results.test_evaluate import configure, parameters_of, save
from tests.rl.connect_four import ConnectFour
from zpala import A2C, api
from zpala.cli.commands import app
from zpala.config.precedence import load_config
from zpala.config.sections import Config
from zpala.environments.name_resolution import registration
from zpala.errors import ExitCode
from zpala.system.user_code.pickled_objects import held_pickles

MATCH = """
import gymnasium
import numpy as np


class Match(gymnasium.Env):
    \"\"\"Answer 6 to a positive number and 5 to a negative one.\"\"\"

    observation_space = gymnasium.spaces.Dict({"number": gymnasium.spaces.Box(-1, 1, (1,), np.float32)})
    action_space = gymnasium.spaces.Discrete(2, start=5)

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.steps = 0
        return self.draw(), {}

    def draw(self):
        self.positive = self.np_random.random() < 0.5
        return {"number": np.array([1.0 if self.positive else -1.0], np.float32)}

    def step(self, action):
        assert action in (5, 6)
        reward = float((action == 6) == self.positive)
        self.steps += 1
        return self.draw(), reward, self.steps == 10, False, {"answers": self.steps}
"""


def test_a_script_trains_and_uses_the_policy(tmp_path: Path) -> None:
    file = tmp_path / "match.py"
    file.write_text(MATCH, encoding="utf-8")
    # With 0.01, the first updates sometimes fix the policy on one action.
    settings = {"algorithm.lr": 0.002}
    run = zpala.train(env=f"{file}:Match", nodes=2, total_env_steps=8_000, run_dir=tmp_path / "run", settings=settings)
    assert Path(run) == tmp_path / "run"
    policy = zpala.load_policy(run)
    assert [policy({"number": np.array([number], np.float32)}) for number in (1.0, -1.0, 1.0)] == [6, 5, 6]
    assert zpala.evaluate(run, episodes=4).scores[0].mean == 10.0


@pytest.mark.slow
def test_a_metric_of_the_environment_ends_the_run(tmp_path: Path) -> None:
    file = tmp_path / "match.py"
    file.write_text(MATCH, encoding="utf-8")
    run = zpala.train(
        env=f"{file}:Match", nodes=2, total_env_steps=10**9, run_dir=tmp_path / "run", target={"env/answers": ">= 10"}
    )
    assert run.metrics()["env/answers"][-1] == 10


@pytest.mark.slow
def test_objects_that_no_file_has_work_in_workers_evaluations_and_resumed_runs(tmp_path: Path) -> None:
    class Mine(A2C):
        class Settings(zpala.A2CSettings):
            bonus: float = 1.0

    class Net(torch.nn.Module):
        def __init__(self, shape: tuple[int, ...]) -> None:
            super().__init__()
            self.layer = torch.nn.Linear(shape[0], 4)

        def forward(self, observation: torch.Tensor) -> torch.Tensor:
            return torch.relu(self.layer(observation))

    given: dict[str, Any] = {
        "env": lambda: gymnasium.make("CartPole-v1", max_episode_steps=5),
        "algorithm": Mine,
        "network": Net,
    }
    settings = {"algorithm.bonus": 2.0, "run.eval_episodes": 1}
    run = zpala.train(
        **given, settings=settings, nodes=1, workers=2, eval_every=400, total_env_steps=400, run_dir=tmp_path / "run"
    )
    assert 5.0 in run.metrics()["eval/return"]
    assert run.evaluate(episodes=2).scores[0].mean == 5.0
    assert isinstance(run.policy().module, torch.nn.Module)
    assert "Net" in [type(part).__name__ for part in run.policy().module.modules()]
    zpala.train(run, resume=True, algorithm=Mine, eval_every=None, workers=0, total_env_steps=800)
    assert "bonus = 2.0" in (run / "config.toml").read_text()
    assert run.metrics()["cluster_env_steps"][-1] >= 800


@pytest.mark.slow
def test_callbacks_may_be_objects(tmp_path: Path) -> None:
    class Stop(zpala.Callback):
        def __init__(self, after: int) -> None:
            self.after = after

        def on_update(self) -> None:
            self.after -= 1
            self.log("left", self.after)
            if self.after == 0:
                self.stop()

    run = zpala.train(
        callbacks=[Stop(after=3), lambda: Stop(after=9)], nodes=1, total_env_steps=10**9, run_dir=tmp_path / "run"
    )
    assert run.metrics()["updates"][-1] == 3
    assert run.metrics()["custom/left"][-1] == 6, "the second one writes last"


def test_what_is_neither_a_name_nor_a_function_is_rejected() -> None:
    with pytest.raises(zpala.ConfigError, match=r"^env: .*ConnectFour"):
        zpala.train(env=ConnectFour("info"))  # type: ignore[arg-type]
    with pytest.raises(zpala.ConfigError, match=r"environment\.args\.reward: "):
        zpala.train(settings={"environment.args.reward": lambda: 1})


def test_metrics_are_columns(tmp_path: Path) -> None:
    for node, row in (
        ("n0", {"env_steps": 1, "charts/episodic_return": None}),
        ("n1", {"env_steps": 2, "losses/entropy": 0.5}),
    ):
        (tmp_path / "nodes" / node).mkdir(parents=True)
        (tmp_path / "nodes" / node / "metrics.jsonl").write_text(json.dumps({"node": node, **row}) + "\n")
    run = zpala.Run(tmp_path)
    columns = run.metrics()
    np.testing.assert_equal(
        columns,
        {
            "node": ["n0", "n1"],
            "env_steps": [1, 2],
            "charts/episodic_return": [np.nan] * 2,
            "losses/entropy": [np.nan, 0.5],
        },
    )
    assert run.metrics("n1")["env_steps"] == [2]
    with pytest.raises(zpala.ConfigError, match=r"'n2'.*n0, n1"):
        run.metrics("n2")


@pytest.mark.parametrize("masks", ["info", "observation"])
def test_a_policy_takes_only_legal_actions(masks: str, tmp_path: Path) -> None:
    config = configure("tests.rl.connect_four:make", masks=masks)
    save(tmp_path / "run", "n0", config, parameters_of(config, 0))
    policy, env = zpala.load_policy(tmp_path / "run"), ConnectFour(masks)
    for seed in range(20):
        observation, info = env.reset(seed=seed)
        over = False
        while not over:  # it raises at an illegal action
            observation, _, over, _, info = env.step(policy(observation, info.get("action_mask")))
        if masks == "info":
            with pytest.raises(
                ValueError, match="the action mask is None; it must have one number for each action, 7 in all"
            ):
                policy(observation)


def test_ctrl_c_ends_a_loop_over_several_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zpala.api.launch", lambda *args, **kwargs: (tmp_path / "run", ExitCode.INTERRUPTED))
    with pytest.raises(KeyboardInterrupt):
        zpala.train(preset="cartpole", run_dir=tmp_path / "run")


def test_a_failed_run_is_an_exception_that_other_processes_can_raise(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("zpala.api.launch", lambda *args, **kwargs: (tmp_path / "run", ExitCode.ENVIRONMENT))
    with pytest.raises(zpala.TrainingFailed) as caught:
        zpala.train(preset="cartpole", run_dir=tmp_path / "run")
    copy = pickle.loads(pickle.dumps(caught.value))  # noqa: S301  # it is our own
    assert (copy.run, copy.exit_code, str(copy)) == (tmp_path / "run", ExitCode.ENVIRONMENT, str(caught.value))


def settings_of_process() -> list[object]:
    of_torch = torch.get_num_threads(), torch.get_default_dtype(), torch.get_rng_state().tolist()
    handlers = [signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)]
    return [
        of_torch,
        sys.float_info.min / 2 > 0,
        random.getstate(),
        str(np.random.get_state(legacy=False)),
        handlers,
        dict(os.environ),
        Path.cwd(),
        sys.modules["__main__"],
    ]


@pytest.mark.slow
def test_functions_work_in_several_threads_and_leave_the_program_as_it_was(tmp_path: Path) -> None:
    torch.set_num_threads(2)
    random.random()  # An earlier test may have left the state in which a preflight check would leave it again.
    np.random.random()
    before = settings_of_process()

    def use(number: int) -> tuple[str, int]:
        run = zpala.train(preset="cartpole", total_env_steps=200, run_dir=tmp_path / str(number))
        zpala.load_policy(run)([0.0, 0.0, 0.0, 0.0])
        assert run.plot().is_file()
        assert run.video(tmp_path / f"{number}.gif").is_file()
        return zpala.evaluate(run, episodes=2).scores[0].node, torch.get_num_threads()

    with ThreadPoolExecutor() as pool:
        assert list(pool.map(use, range(2))) == [("n0", 2)] * 2
        assert pool.submit(torch.get_num_threads).result() == 2
    zpala.evaluate(tmp_path / "0", episodes=1)  # also in this thread
    assert settings_of_process() == before


@pytest.mark.parametrize("nodes", [1.0, "1", True, 0, -1, 257])
def test_a_number_of_nodes_is_never_ignored(nodes):
    with pytest.raises(zpala.ConfigError, match=r"nodes\) is .*from 1 to 256"):
        zpala.train(nodes=nodes)


def test_the_environment_of_a_preset_has_the_registration_of_the_program(tmp_path, monkeypatch):
    launches = []

    def record(config, **options):
        launches.append((config, held_pickles()))
        return tmp_path, ExitCode.FINISHED

    monkeypatch.setattr("zpala.api.launch", record)
    with monkeypatch.context() as program:
        program.setattr(gymnasium.spec("CartPole-v1"), "max_episode_steps", 5)
        zpala.train(preset="cartpole", run_dir=tmp_path / "run")
    assert registration(launches[0][0].environment.id).max_episode_steps == 5


def test_an_unknown_option_is_named() -> None:
    with pytest.raises(zpala.ConfigError, match="'enviroment'"):
        zpala.train(enviroment="CartPole-v1")  # type: ignore[call-arg]


def test_train_has_the_options_of_launch() -> None:
    command: Any = get_command(app)
    options = {parameter.name for parameter in command.commands["launch"].params}
    keywords = inspect.signature(zpala.train).parameters.keys() | zpala.TrainOptions.__annotations__.keys()
    assert keywords - {"options", "settings"} == options - {"verbose", "dry_run", "assignments"}


@pytest.mark.parametrize("algorithm", ["a2c", "ppo", "nstep_q", "dqn", "sac"])
def test_train_takes_every_setting_by_its_dotted_name(algorithm: str, monkeypatch: pytest.MonkeyPatch) -> None:
    launched: list[Config] = []

    def launch(config: Config, **options: object) -> tuple[Path, int]:
        launched.append(config)
        return Path("run"), ExitCode.FINISHED

    monkeypatch.setattr(api, "launch", launch)
    settings = load_config(None, {"algorithm.name": algorithm, "algorithm.gamma": 0.5}).values()
    zpala.train(settings=settings, seed=7)
    assert launched[0].values() == settings | {"run.seed": 7}


def test_the_docstrings_describe_every_argument() -> None:
    for function in (zpala.train, zpala.evaluate, zpala.load_policy, zpala.plot, zpala.video):
        assert [
            name for name in inspect.signature(function).parameters if f"{name}: " not in str(function.__doc__)
        ] == []


def test_a_policy_restores_the_wrappers_of_its_environment(tmp_path: Path) -> None:
    config = load_config(None, {"network.hidden_sizes": [8], "environment.wrappers": ["NormalizeObservation"]})
    wrapper_states = {"NormalizeObservation.obs_rms": [{"mean": 3.0, "var": 0.25, "count": 100.0}]}
    save(tmp_path / "run", "n0", config, parameters_of(config, 0), wrapper_states)
    with pytest.warns(UserWarning, match=r"had learned NormalizeObservation.obs_rms.* policy.restore\(env\)"):
        zpala.load_policy(tmp_path / "run")(np.zeros(4, np.float32))
    policy, env = zpala.load_policy(tmp_path / "run"), NormalizeObservation(gymnasium.make("CartPole-v1"))
    policy.restore(env)
    observation, _ = env.reset(seed=0)
    np.testing.assert_allclose(observation, (env.unwrapped.state - 3.0) / 0.5, rtol=1e-5)  # type: ignore[attr-defined]
    policy(observation)  # without a warning


@pytest.mark.slow
def test_a_forked_worker_trains_after_its_parent_has(tmp_path: Path, processes: Processes) -> None:
    (tmp_path / "sweep.py").write_text(
        "import multiprocessing, zpala\n"
        "def trial(lr):\n"
        "    return zpala.train(env='CartPole-v1', lr=lr, total_env_steps=200).metrics()['charts/learning_rate'][-1]\n"
        "trial(0.01)\n"
        "with multiprocessing.get_context('fork').Pool(1) as pool:\n"
        "    print('the worker has used', pool.apply(trial, [0.002]))\n"
    )
    script = processes("sweep.py", command=[sys.executable], OMP_NUM_THREADS="2")
    assert script.end() == 0, script.text
    assert "the worker has used 0.002" in script.text
