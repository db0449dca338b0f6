"""Makes the tables of the results page on batched simulators."""

from tests.benchmarks.results import Result, markdown_table, number, select

BEFORE = "276d51a5"  # the last commit without the preset
LEARNERS = {"preset": "`batched`", "small steps": "A2C with `pala`'s small steps", "a2c": "control: A2C's defaults"}


def learning(results: list[Result]) -> str:
    rows = [(run["seed"], f"{run['env_steps']:,}") for run in select(results, measure="learning")]
    return markdown_table(["seed", "env_steps until the target"], rows)


def speed(results: list[Result]) -> str:
    runs = select(results, measure="speed")
    now = [run for run in runs if run["commit"] != BEFORE]
    series = {
        "A2C's defaults, commit 276d51a5": select(runs, commit=BEFORE),
        "A2C's defaults": select(now, preset="none"),
        "`batched`": select(now, preset=None),
    }
    sizes = [f"{run['copies']:,} environments" for run in series["`batched`"]]
    rows = [[name, *(f"{round(run['env_steps_per_cpu_s'], -3):,}" for run in row)] for name, row in series.items()]
    return markdown_table(["learner", *sizes], rows)


def laboratory(results: list[Result]) -> str:
    runs = select(results, measure="lab")
    rows = [
        [
            task,
            *(", ".join(number(run["return"]) for run in select(runs, task=task, variant=name)) for name in LEARNERS),
        ]
        for task in dict.fromkeys(run["task"] for run in runs)
    ]
    return markdown_table(["task", *LEARNERS.values()], rows)
