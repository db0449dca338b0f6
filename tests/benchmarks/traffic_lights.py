"""Compares zpala with stable-baselines3 on the traffic lights of examples/traffic_lights.toml.

Needs the dependency groups ``sumo`` and ``bench``, and the extra ``plot``.

    python -m tests.benchmarks.traffic_lights

Both libraries train with the settings of that run file and with one process per simulation, one after the other. They
save a model after every update. A model's time counts from the start of the command, so it includes imports and the
start of SUMO. Afterwards, the models and three baseline controls are evaluated on the same traffic, which no training
has seen. The results go to a JSON file, and the figure to a PNG beside it.
"""

import argparse
import json
import multiprocessing
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

import numpy as np
import sumolib
import torch
from stable_baselines3.common.policies import ActorCriticPolicy

import zpala
from examples.traffic_lights import GRID, ByAgent, TrafficLights
from tests.benchmarks.results import RESULTS, ROOT, Result
from zpala.config.precedence import load_config
from zpala.diagnostics.bench import machine, machine_text
from zpala.runs.checkpoints import load_checkpoint

CONTROLS = ("fixed-time", "random", "busier street")
LIBRARIES = ("zpala", "stable-baselines3")
THRESHOLDS = {"half": 1 / 2, "a third": 1 / 3}  # shares of the waiting time with fixed-time signals
FIRST_TRAFFIC_SEED = 1_000_000
# Each evaluated model has trained this many times as long as the one before, because evaluations are expensive.
SPACING = 1.3
SNAPSHOT_S = 285  # This is the middle of a fixed-time phase, when its queues have their mean length.
STANDING_SPEED = 0.1  # m/s, as in SUMO
TRAINING_TIMEOUT_S = 1800


class Model(NamedTuple):
    seconds: float
    env_steps: int
    path: Path


def train(library: str, seed: int, env_steps: int, folder: Path) -> list[Model]:
    """Train with ``library`` in the new ``folder``, and return the models of all updates, oldest first."""
    settings = {
        "run.seed": seed,
        "run.total_env_steps": env_steps,
        "run.eval_every": None,
        "run.best_by": "max return",
        "run.checkpoint_interval_s": 0.001,
        "run.checkpoint_limit": 1_000_000,
        "node.device": "cpu",
    }
    output = folder / "output"
    output.mkdir(parents=True)
    run_file = folder / "run.toml"
    run_file.write_text(load_config(ROOT / "examples" / "traffic_lights.toml", settings).to_toml(), encoding="utf-8")
    if library == "zpala":
        command = ["zpala", "launch", str(run_file), "-n", "1", "--run-dir", str(output)]
    else:
        command = ["tests.benchmarks.traffic_lights_sb3", str(run_file), str(output)]
    process = subprocess.run(
        [sys.executable, "-m", *command], cwd=ROOT, capture_output=True, text=True, timeout=TRAINING_TIMEOUT_S
    )
    if process.returncode != 0:
        raise RuntimeError(f"{library} ended with status {process.returncode}:\n{process.stdout}{process.stderr}")

    def seconds(file: Path) -> float:
        return round(file.stat().st_mtime - run_file.stat().st_mtime, 2)

    if library == "zpala":
        files = output.glob("nodes/*/checkpoints/*/model.safetensors")
        return sorted(
            Model(seconds(file), load_checkpoint(file.parent).state["env_steps"], file.parent) for file in files
        )
    return sorted(Model(seconds(file), int(file.name), file) for file in output.iterdir())


def spaced(models: Sequence[Model]) -> list[Model]:
    """Return the models to evaluate: the first, the last, and those between them at distances of ``SPACING``."""
    last = max(models, key=lambda model: model.env_steps)  # zpala saves the last model a second time when it ends.
    chosen: list[Model] = []
    for model in models[: models.index(last)]:
        if not chosen or model.seconds >= SPACING * chosen[-1].seconds:
            chosen.append(model)
    return [*chosen, last]


def policy_of(name: str, path: Path | None) -> Callable[[ByAgent], ByAgent]:
    """Return a control, or the model in ``path``, as a function from observations to actions by agent.

    Models don't explore.
    """
    if name == "fixed-time":
        return lambda observations: dict.fromkeys(observations, 0)
    if name == "random":
        generator = np.random.default_rng(0)
        return lambda observations: {agent: generator.integers(2) for agent in observations}
    if name == "busier street":  # Entries 3 to 6 are the densities of the two lanes of each street.
        return lambda observations: {
            agent: np.argmax([lanes[3:5].sum(), lanes[5:7].sum()]) for agent, lanes in observations.items()
        }
    assert path is not None
    if name == "zpala":
        return zpala.load_policy(path, trust=True)
    policy = ActorCriticPolicy.load(str(path), device="cpu")

    def act(observations: ByAgent) -> ByAgent:
        actions, _ = policy.predict(np.stack(list(observations.values())), deterministic=True)
        return dict(zip(observations, actions, strict=True))

    return act


def evaluate(name: str, path: Path | None, episodes: int) -> Result:
    """Run ``episodes`` of fresh traffic.

    Return the mean waiting time, and x, y and speed of all vehicles at one moment.
    """
    torch.set_num_threads(1)
    policy = policy_of(name, path)
    waiting_times = []
    vehicles: list[list[float]] = []
    with closing(TrafficLights(fixed_time=name == "fixed-time")) as lights:
        for episode in range(episodes):
            observations, infos = lights.reset(seed=FIRST_TRAFFIC_SEED + episode)
            while lights.agents:
                observations, _, _, _, infos = lights.step(policy(observations))
                if episode == 0 and lights.simulator.sim_step == SNAPSHOT_S:
                    vehicle = lights.simulator.sumo.vehicle
                    vehicles = np.round(
                        [(*vehicle.getPosition(car), vehicle.getSpeed(car)) for car in vehicle.getIDList()], 2
                    ).tolist()
            waiting_times.append(infos[lights.possible_agents[0]]["waiting_time"])
    return {"waiting_time": round(statistics.fmean(waiting_times), 2), "vehicles": vehicles}


def compare(seeds: Sequence[int], env_steps: int, episodes: int, folder: Path) -> Result:
    """Train all runs in ``folder``, then evaluate their models and the controls."""
    facts = machine()
    models = {}
    for index, seed in enumerate(seeds):
        # The order alternates, so that a drift of the machine's speed cancels.
        for library in LIBRARIES if index % 2 == 0 else reversed(LIBRARIES):
            models[library, seed] = spaced(train(library, seed, env_steps, folder / f"{library}-{seed}"))
            print(f"{library}, seed {seed}: trained in {models[library, seed][-1].seconds:.0f} s", flush=True)

    with ProcessPoolExecutor(facts["cores"], multiprocessing.get_context("spawn")) as pool:
        controls = {name: pool.submit(evaluate, name, None, episodes) for name in CONTROLS}
        scores = {
            model: pool.submit(evaluate, library, model.path, episodes)
            for (library, _), run in models.items()
            for model in run
        }
    runs = []
    for (library, seed), run in models.items():
        curve = [
            {"seconds": m.seconds, "env_steps": m.env_steps, "waiting_time": scores[m].result()["waiting_time"]}
            for m in run
        ]
        runs.append({"library": library, "seed": seed, "curve": curve})
    return {
        "machine": facts,
        "episodes": episodes,
        "controls": {name: future.result()["waiting_time"] for name, future in controls.items()},
        "runs": runs,
        "snapshots": {
            "Fixed-time signals": controls["fixed-time"].result(),
            "Learned with zpala": scores[models["zpala", seeds[0]][-1]].result(),
        },
    }


def report(result: Result) -> str:
    """Return the waiting times of the controls, and a Markdown table of the runs."""
    lines = [
        f"{name}: {waiting_time:.1f} s of waiting per vehicle" for name, waiting_time in result["controls"].items()
    ]
    heads = [
        "library",
        "seed",
        *(f"below {name} of fixed-time" for name in THRESHOLDS),
        "whole training",
        "final waiting time",
    ]
    rows = [heads, ["---"] * len(heads)]
    for run in sorted(result["runs"], key=lambda run: LIBRARIES.index(run["library"])):
        row = [run["library"], str(run["seed"])]
        for share in THRESHOLDS.values():
            below = [
                point for point in run["curve"] if point["waiting_time"] < share * result["controls"]["fixed-time"]
            ]
            row.append(f"after {below[0]['seconds']:.1f} s" if below else "never")
        last = run["curve"][-1]
        rows.append([*row, f"{last['seconds']:.1f} s", f"{last['waiting_time']:.1f} s"])
    lines += ["", *(f"| {' | '.join(row)} |" for row in rows), "", machine_text(result["machine"])]
    return "\n".join(lines)


def draw(result: Result, file: Path) -> None:
    """Draw the grid with fixed-time signals and with the learned policy, and the waiting time during training."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(11.5, 4), dpi=120, layout="constrained")
    *maps, curves = figure.subplots(1, 3, width_ratios=(1, 1, 1.1))
    streets = [edge.getShape() for edge in sumolib.net.readNet(str(GRID / "4x4.net.xml")).getEdges()]
    for axes, (title, snapshot) in zip(maps, result["snapshots"].items(), strict=True):
        for street in streets:
            axes.plot(*np.transpose(street), color="0.88", linewidth=7, solid_capstyle="projecting", zorder=0)
        x, y, speed = np.transpose(snapshot["vehicles"])
        standing = speed < STANDING_SPEED
        axes.scatter(x[~standing], y[~standing], s=5, color="0.35", linewidths=0, label="driving")
        axes.scatter(x[standing], y[standing], s=14, color="#D7191C", linewidths=0, label="waiting")
        axes.set(title=f"{title}\n{snapshot['waiting_time']:.0f} s of waiting per vehicle")
        axes.axis("equal")
        axes.set_axis_off()
    maps[0].legend(loc="upper center", bbox_to_anchor=(1, 0), ncols=2, frameon=False, markerscale=2).set_in_layout(
        False
    )

    for name, style in zip(CONTROLS, ("-", "--", ":"), strict=True):
        curves.axhline(result["controls"][name], color="0.35", linestyle=style, linewidth=1)
        curves.text(
            1.01, result["controls"][name], name, transform=curves.get_yaxis_transform(), color="0.35", va="center"
        )
    colours = dict(zip(LIBRARIES, ("#0072B2", "#E69F00"), strict=True))
    lines = {}
    for run in result["runs"]:
        minutes = [point["seconds"] / 60 for point in run["curve"]]
        waiting_times = [point["waiting_time"] for point in run["curve"]]
        (lines[run["library"]],) = curves.plot(
            minutes, waiting_times, ".-", color=colours[run["library"]], linewidth=1.2
        )
    curves.legend(lines.values(), lines.keys(), loc="lower right", ncols=2, frameon=False)
    curves.set(
        xlabel="minutes since the command started",
        ylabel="waiting time per vehicle (s)",
        xlim=(0, None),
        ylim=(0, None),
    )
    curves.spines[["top", "right"]].set_visible(False)
    figure.savefig(file, metadata={"Software": None})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3], help="seeds of the training")
    parser.add_argument("--env-steps", type=int, default=24_576, help="budget of each run")
    parser.add_argument("--episodes", type=int, default=3, help="episodes of each evaluation")
    parser.add_argument("--out", type=Path, default=RESULTS / "traffic-lights.json")
    parser.add_argument("--redraw", action="store_true", help="only report and draw the results in --out")
    options = parser.parse_args()
    if not options.redraw:
        with tempfile.TemporaryDirectory(prefix="zpala-bench-") as folder:
            result = compare(options.seeds, options.env_steps, options.episodes, Path(folder))
        options.out.write_text(json.dumps(result) + "\n", encoding="utf-8")
    result = json.loads(options.out.read_text(encoding="utf-8"))
    print(report(result))
    draw(result, options.out.with_suffix(".png"))


if __name__ == "__main__":
    main()
