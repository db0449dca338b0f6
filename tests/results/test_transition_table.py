"""``Run.steps`` has each step once, as the environment saw it."""

import json
import shutil
import time
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path
from typing import Any

import gymnasium
import numpy as np
import pytest
import torch
from gymnasium import spaces
from pettingzoo import ParallelEnv

import zpala
from tests.environments.pools import environment_spec, started
from tests.experience.test_files import frame
from tests.node.test_collectors import Node
from zpala.config.precedence import load_config
from zpala.experience.files import LogFileHeader, fields_of, read_files
from zpala.experience.strategies.pending_steps import ALL_SLOTS
from zpala.experience.transition_records import EPISODE, SLOT, STEP
from zpala.gossip.messages import ExperienceLogId
from zpala.node.setup.build import create_algorithm
from zpala.node.setup.experience_log import open_log, read_earlier_steps, restore_steps
from zpala.node.setup.sharing_strategy import why_no_log
from zpala.results.transition_table import units_of
from zpala.runs.directory import create_node_directory

IMAGES: dict[str, spaces.Space[Any]] = {
    "bytes, channels first": spaces.Box(0, 255, (3, 9, 9), np.uint8),
    "bytes, channels last": spaces.Box(0, 255, (8, 9, 3), np.uint8),
    "floats, channels first": spaces.Box(-np.inf, np.inf, (2, 8, 8)),
    "floats, channels last": spaces.Box(-4, 4, (9, 8, 2)),  # A division by 4 doesn't round.
    "integers": spaces.Box(0, 10, (8, 8, 2), np.uint8),
    "grey": spaces.Box(0, 255, (9, 11), np.uint8),
    "stack": spaces.Box(0, 255, (2, 8, 9, 2), np.uint8),
    "cameras": spaces.Dict(
        colour=spaces.Box(0, 255, (9, 9, 3), np.uint8), depth=spaces.Box(0, 8, (8, 9)), gear=spaces.Discrete(3)
    ),
}
OBSERVATIONS: dict[str, spaces.Space[Any]] = {
    **IMAGES,
    "floats": spaces.Box(-5, 5, (2, 3)),
    "cheetah": spaces.Box(-np.inf, np.inf, (17,), np.float64),
    "discrete": spaces.Discrete(5, start=-2),
    "parts": spaces.Dict(
        queue=spaces.Box(np.array([0, -7]), np.array([999_983, 3]), dtype=np.int32),
        codes=spaces.Box(0, 255, (2,), np.uint8),
        lights=spaces.Tuple([spaces.MultiDiscrete([2, 4], start=[1, -1]), spaces.MultiBinary(2)]),
        speed=spaces.Box(-1, 1, ()),
    ),
}
ACTIONS: dict[str, spaces.Space[Any]] = {
    "floats": spaces.Box(np.array([-0.1, -np.inf]), np.array([0.1, 0.3]), dtype=np.float64),
    "cheetah": spaces.Box(-1, 1, (6,)),
    "integers": spaces.Box(-1, 1, (2, 1), np.int16),
    "discrete": spaces.Discrete(3, start=5),
    "choices": spaces.MultiDiscrete([2, 3], start=[-1, 4]),
}
DIARIES: list[list[dict[str, Any]]] = []  # the rows that each environment expects


def flat(name: str, value: Any) -> dict[str, Any]:
    if not isinstance(value, Mapping | tuple) and np.ndim(value) == 0:
        return {name: np.asarray(value).item()}
    items = value.items() if isinstance(value, Mapping) else enumerate(value)
    return {column: number for key, inner in items for column, number in flat(f"{name}.{key}", inner).items()}


class Diarist(gymnasium.Env[Any, Any]):
    """Records its steps. Episodes have three, and every second one is truncated."""

    def __init__(self, observations: str = "floats", actions: str = "discrete", masks: bool = False) -> None:
        self.observation_space = OBSERVATIONS[observations]
        self.action_space = ACTIONS[actions]
        self.info = {"action_mask": np.array([1, 0, 1], np.int8)} if masks else {}
        self.diary: list[dict[str, Any]] = []
        DIARIES.append(self.diary)

    def reset(self, *, seed: int | None = None, options: Any = None) -> tuple[Any, dict[str, Any]]:
        super().reset(seed=seed)
        self.observation = self.observation_space.sample()
        return self.observation, dict(self.info)

    def step(self, action: Any) -> Any:
        episode, step = divmod(len(self.diary), 3)
        row = {"agent": "", "episode": episode, "step": step, "reward": step + 1, "learned_reward": (step + 1) / 4}
        row |= {"terminated": step == 2 and episode % 2 == 0, "truncated": step == 2 and episode % 2 == 1}
        row |= flat("observation", self.observation) | flat("action", action)
        self.observation = self.observation_space.sample()
        self.diary.append(row | flat("next_observation", self.observation))
        return self.observation, row["reward"], row["terminated"], row["truncated"], dict(self.info)


def quarter(env: gymnasium.Env[Any, Any]) -> gymnasium.Env[Any, Any]:
    return gymnasium.wrappers.TransformReward(env, lambda reward: float(reward) / 4)


def first_action(observation: Any) -> int:
    return 5


class Pair(ParallelEnv):  # type: ignore[misc]
    """The agent "short" leaves after one step, and "long" after two. Each is rewarded with the length of its name."""

    metadata: dict[str, Any] = {}  # noqa: RUF012 - PettingZoo's attribute

    def __init__(self) -> None:
        self.possible_agents = ["short", "long"]

    def observation_space(self, agent: str) -> spaces.Space[Any]:
        return OBSERVATIONS["discrete"]

    def action_space(self, agent: str) -> spaces.Space[Any]:
        return ACTIONS["discrete"]

    def reset(self, seed: int | None = None, options: Any = None) -> Any:
        self.agents = list(self.possible_agents)
        return dict.fromkeys(self.agents, 0), {agent: {} for agent in self.agents}

    def step(self, actions: Mapping[str, Any]) -> Any:
        acted, self.agents = self.agents, self.agents[1:]
        terminated = {agent: agent not in self.agents for agent in acted}
        rewards = {agent: len(agent) for agent in acted}
        return dict.fromkeys(acted, 1), rewards, terminated, dict.fromkeys(acted, False), {agent: {} for agent in acted}


def simulate(run: Path, env: str = "Diarist", rank: int = 0, **settings: Any) -> None:
    """Logs 8 steps of two environments, as a process of the node ``rank`` does."""
    pool = started(f"{__name__}:{env}", 2, **settings)
    spec = pool.format.spec
    config = load_config(
        None, {"algorithm.name": "ppo", "algorithm.num_steps": 8, "environment.num_envs": 2, "run.deterministic": True}
    )
    algorithm = create_algorithm(config, spec, 0, torch.device("cpu"))
    node = run / f"nodes/n{rank}"
    node.mkdir(parents=True, exist_ok=True)
    log = open_log(config, spec, algorithm, slots=spec.num_slots(2), rank=rank, node=node, units=units_of(pool.format))
    assert log.writer is not None
    with closing(log.writer):
        process = Node(config, algorithm, log)
        process.attach(pool)
        next(process.rollouts(1))


@pytest.mark.parametrize(
    "args",
    [
        {"observations": "floats", "actions": "floats"},
        {"observations": "discrete", "actions": "integers"},
        {"observations": "parts", "actions": "choices"},
        {"observations": "parts", "masks": True},
        {"observations": "floats", "masks": True},
    ],
    ids=str,
)
def test_the_columns_have_what_the_environments_saw(tmp_path: Path, args: dict[str, Any]) -> None:
    DIARIES.clear()
    for rank in (1, 0, 1):
        simulate(tmp_path, rank=rank, args=args, wrappers=[f"{__name__}:quarter"])
    shutil.copytree(tmp_path / "nodes/n1", tmp_path / "nodes/copy")
    steps = zpala.Run(tmp_path).steps()
    simulators = steps.pop("simulator").tolist()
    assert [simulators.index(name) for name in simulators] == [8 * (row // 8) for row in range(48)]
    assert [dict(zip(steps, row, strict=True)) for row in zip(*steps.values(), strict=True)] == [
        row for diary in DIARIES for row in diary
    ]


@pytest.mark.parametrize("image", IMAGES)
@pytest.mark.parametrize(
    "beside", ["", *(pytest.param(name, marks=pytest.mark.slow) for name in ("masks", "controller", "memory"))]
)
def test_the_columns_of_an_image_have_its_own_axes_and_units(tmp_path: Path, image: str, beside: str) -> None:
    DIARIES.clear()
    simulate(
        tmp_path,
        args={"observations": image, "masks": beside == "masks"},
        wrappers=[f"{__name__}:quarter"],
        controller=f"{__name__}:first_action" if beside == "controller" else None,
        action_memory=beside == "memory",
    )
    steps = zpala.Run(tmp_path).steps()
    del steps["simulator"]
    rows = [row for diary in DIARIES for row in diary]
    assert {name: column.tolist() for name, column in steps.items()} == {
        name: [row[name] for row in rows] for name in rows[0]
    }


def test_each_agent_has_its_own_rows(tmp_path: Path) -> None:
    simulate(tmp_path, "Pair")
    steps = zpala.Run(tmp_path).steps()
    rows = list(zip(*(steps[name] for name in ("episode", "agent", "step", "reward", "terminated")), strict=True))
    episode = [("short", 0, 5, True), ("long", 0, 4, False), ("long", 1, 4, True)]
    assert rows == 2 * [(number, *row) for number in range(4) for row in episode]


def test_steps_on_other_machines_are_named(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    simulate(tmp_path, args={"observations": "floats"})
    (tmp_path / "hosts.txt").write_text("n0 gpu0:5670\nfar gpu1:5670\n")
    assert len(zpala.Run(tmp_path).steps()["step"]) == 16
    assert "no files of far" in caplog.text


def test_steps_of_earlier_spaces_are_left_out(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    for observations in ("discrete", "floats", "discrete"):
        simulate(tmp_path, args={"observations": observations})
    assert len(zpala.Run(tmp_path).steps()["observation"]) == 32
    assert "16 earlier steps have other spaces" in caplog.text


@pytest.mark.parametrize(
    "change",
    [
        {"shape": [10**6, 10**6]},
        {"shape": [10**30], "one_hot": [6]},
        {"offset": 10**30},
        {"scale": [1.0] * 7},
        {"one_hot": [10**12]},
        {"dtype": "<f1"},
        {"axes": [0, 0]},
        {"axes": [0, 10**30]},
    ],
    ids=str,
)
def test_a_header_that_lies_costs_only_its_file(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, change: dict[str, Any]
) -> None:
    simulate(tmp_path)
    simulate(tmp_path)
    _, (path, header, chunk, _) = read_files([tmp_path / "nodes/n0"])
    document = header.model_dump()
    document["units"]["observations"][0] |= change
    path.write_bytes(frame(json.dumps(document).encode()) + frame(chunk.data))
    assert len(zpala.Run(tmp_path).steps()["step"]) == 16
    assert str(path) in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("env", "settings", "reason"),
    [
        ("ALE/Pong-v5", {}, "28 kB"),
        ("CartPole-v1", {"algorithm.name": "a2c"}, "--workers"),
        ("CartPole-v1", {"run.experience_mb": 0}, "run.experience_mb"),
        ("CartPole-v1", {"algorithm.name": "a2c", "environment.workers": 1}, "yet"),
    ],
)
def test_a_run_without_a_log_says_why(tmp_path: Path, env: str, settings: dict[str, object], reason: str) -> None:
    config = load_config(None, {"algorithm.name": "ppo", "environment.workers": 0, **settings})
    spec = environment_spec(env)
    algorithm = create_algorithm(config, spec, 0, torch.device("cpu"))
    directory = create_node_directory(tmp_path, "n0", config_toml="", hosts_text="")
    directory.record(why_no_log=why_no_log(config, spec, algorithm))
    with pytest.raises(zpala.RunDirectoryError, match=reason):
        zpala.Run(tmp_path).steps()


@pytest.mark.slow
@pytest.mark.parametrize("frame_steps", [1, 1000])
def test_a_million_steps_are_read_within_seconds(tmp_path: Path, frame_steps: int) -> None:
    """The steps have HalfCheetah's sizes. ``pytest -s`` shows the durations."""
    count = 1_000_000
    environment = started(f"{__name__}:Diarist", 1, args={"observations": "cheetah", "actions": "cheetah"}).format
    config = load_config(None, {"algorithm.name": "sac", "algorithm.capacity": count})
    algorithm = create_algorithm(config, environment.spec, 0, torch.device("cpu"))
    node = tmp_path / "nodes/n0"
    log = open_log(config, environment.spec, algorithm, slots=8, node=node)
    assert log.writer is not None
    log.writer.close()
    steps = np.zeros(count, log.format.dtype)
    rows, steps[SLOT] = np.divmod(np.arange(count), 8)
    steps[EPISODE], steps[STEP] = np.divmod(rows, 1000)
    earlier = ExperienceLogId(0, 1)
    header = LogFileHeader(log=earlier, task="", fields=fields_of(steps.dtype), units=units_of(environment))
    (node / "steps").mkdir(parents=True)
    for first in range(0, count, count // 8):
        with (node / f"steps/{first:07d}.steps").open("wb") as file:
            file.write(frame(header.model_copy(update={"first": first}).model_dump_json().encode()))
            for start in range(first, first + count // 8, frame_steps):
                file.write(frame(steps[start : start + frame_steps].tobytes()))

    began = time.process_time()
    assert len(zpala.Run(tmp_path).steps()["observation.16"]) == count
    columns_s = time.process_time() - began

    log.strategy.load_offsets({"learned": count, "logs": [(earlier, {ALL_SLOTS: count})]})
    began = time.process_time()
    read_earlier_steps(log, config, node, "")
    restore_steps(log, algorithm)
    start_s = time.process_time() - began
    print(f"CPU time: run.steps() {columns_s:.1f} s, the start of a node {start_s:.1f} s")
    assert len(log.replay or ()) == count
    assert max(columns_s, start_s) < 20
    shutil.rmtree(node)
