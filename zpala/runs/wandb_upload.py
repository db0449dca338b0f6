"""Uploads the metrics of a node to Weights & Biases while it trains, for ``run.wandb``.

A separate process reads metrics.jsonl, so that training never waits for the network. A resumed node continues its W&B run, and uploads rows
that could not be uploaded before.
"""

from __future__ import annotations

import os
import secrets
import select
import sys
import time
import tomllib
from collections.abc import Iterator
from pathlib import Path
from threading import Event, Thread
from typing import Any

from zpala.runs.metrics_log import parse_rows, scalars

LAST_ROWS_S = 120.0  # time for the upload after the end of the node
START_S = 1e7  # timeout of W&B's start, which waits for the network


def upload(directory: Path, project: str, ended: Event) -> None:
    """Uploads the rows of a node until ``ended``. W&B's step is the node's env_steps."""
    import wandb

    run_id = directory / "wandb" / "id"
    if not run_id.exists():
        run_id.write_text(secrets.token_hex(8), encoding="utf-8")
    run = wandb.init(
        project=project,
        dir=directory,
        id=run_id.read_text(encoding="utf-8"),
        resume="allow",
        group=directory.parent.parent.name,
        name=directory.name,
        config=tomllib.loads((directory / "config.toml").read_text(encoding="utf-8")),
        settings=wandb.Settings(console="off", init_timeout=START_S),
    )
    last = run.starting_step - 1
    for row in _rows(directory / "metrics.jsonl", ended):
        if row.get("env_steps", 0) > last:  # W&B ignores earlier steps, which a node repeats after a crash
            last = row["env_steps"]
            run.log(scalars(row), step=last)
    run.finish()


def _rows(path: Path, ended: Event) -> Iterator[dict[str, Any]]:
    """All rows of the file, and new ones until ``ended``."""
    path.touch()
    with path.open(encoding="utf-8", errors="replace") as file:
        while not ended.wait(1.0):
            yield from parse_rows(file)
        yield from parse_rows(file)


def _watch(node: int, ended: Event) -> None:
    """Sets ``ended`` when the node has closed stdin or ended, and limits the remaining time."""
    while os.getppid() == node and not select.select([sys.stdin], [], [], 1.0)[0]:
        pass
    ended.set()
    time.sleep(LAST_ROWS_S)
    os._exit(1)


if __name__ == "__main__":
    node_ended = Event()
    Thread(target=_watch, args=(os.getppid(), node_ended), daemon=True).start()
    upload(Path(sys.argv[1]).resolve(), sys.argv[2], node_ended)
