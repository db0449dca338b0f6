"""Uploads the metrics of a node to Weights & Biases (W&B) while it trains, for ``run.wandb``.

``wandb.init`` and ``run.finish`` wait for the network, so a thread calls them. The thread follows
metrics.jsonl: a W&B run that starts late, or is resumed, also gets the rows that could not be
uploaded before.
"""

import logging
import os
import secrets
import tomllib
from collections.abc import Iterable, Iterator
from pathlib import Path
from threading import Event, Thread
from typing import Any

from zpala.runs.metrics_log import EVAL, EVAL_ENV_STEPS, EVAL_RETURN, Row, parse_rows, scalars, step_of

NETWORK_TIMEOUT_S = 10.0  # timeout for starting the W&B run and for sending its last rows
FIRST_RETRY_S = 15.0  # doubles with every attempt, because each one leaves a folder
LONGEST_RETRY_S = 900.0

_log = logging.getLogger(__name__)


class WandbUpload:
    """Uploads a node's metrics.jsonl to Weights & Biases in a thread, until ``close``.

    It logs only the first failure, and never raises. Create it before the node connects to its
    peers, because importing wandb takes a second.
    """

    def __init__(self, node_directory: Path, project: str) -> None:
        # Resolve the path now, because an environment may change the working directory.
        self._directory = node_directory.resolve()
        self._project = project
        self._closing = Event()
        self._warned = False
        self._thread = Thread(target=self._upload, name="wandb", daemon=True)
        try:
            _set_up_wandb()
        except Exception as error:
            self._warn(error)
        else:
            self._thread.start()

    def close(self) -> None:
        """Uploads the remaining metrics and ends the W&B run, within ``NETWORK_TIMEOUT_S``."""
        self._closing.set()
        if self._thread.is_alive():
            self._thread.join(NETWORK_TIMEOUT_S)
        if self._thread.is_alive():
            self._warn(TimeoutError(f"no answer for {NETWORK_TIMEOUT_S:g} s"))

    def _upload(self) -> None:
        try:
            run = self._connect()
            if run is None:
                return
            run.define_metric(f"{EVAL}*", step_metric=EVAL_ENV_STEPS)
            first_new_step = run.step
            for step, values in with_growing_steps(self._rows()):
                if step >= first_new_step:
                    run.log(values, step=step)
            run.finish()
        except Exception as error:
            self._warn(error)

    def _connect(self) -> Any:
        """Starts or continues the W&B run, with retries. After ``close``, it returns None."""
        import wandb
        from wandb.errors import CommError

        settings = wandb.Settings(
            console="off",
            # wandb's exit function waits for the network, too, and only these two timeouts end it.
            init_timeout=NETWORK_TIMEOUT_S,
            finish_timeout=NETWORK_TIMEOUT_S,
            # By default, the stop button of the web page sends SIGINT to the node.
            stop_fn=lambda: None,
        )
        retry_s = FIRST_RETRY_S
        while True:
            try:
                config_toml = (self._directory / "config.toml").read_text(encoding="utf-8")
                return wandb.init(
                    project=self._project,
                    dir=self._directory,
                    id=self._run_id(),
                    resume="allow",
                    reinit="create_new",  # never reuse a run of the user's own code
                    group=self._directory.parent.parent.name,
                    name=self._directory.name,
                    config=tomllib.loads(config_toml),
                    settings=settings,
                )
            except CommError as error:
                self._warn(error)
            if self._closing.wait(retry_s):
                return None
            retry_s = min(2 * retry_s, LONGEST_RETRY_S)
            # wandb's service process still reserves the run's id for the failed attempt.
            wandb.teardown()
            _set_up_wandb()

    def _run_id(self) -> str:
        """Returns the id of the node's W&B run, which is created once and saved for resuming."""
        path = self._directory / "wandb" / "id"
        if not path.exists():
            path.parent.mkdir(exist_ok=True)
            path.write_text(secrets.token_hex(8), encoding="utf-8")
        return path.read_text(encoding="utf-8")

    def _rows(self) -> Iterator[dict[str, Any]]:
        """Yields all rows of metrics.jsonl, and then new ones until ``close``."""
        path = self._directory / "metrics.jsonl"
        path.touch()
        with path.open(encoding="utf-8", errors="replace") as file:
            while not self._closing.wait(1.0):
                yield from parse_rows(file)
            yield from parse_rows(file)

    def _warn(self, error: Exception) -> None:
        if not self._warned:
            self._warned = True
            reason = " ".join(str(error).split()) or type(error).__name__
            _log.warning("can't write to Weights & Biases (%s); training continues without it", reason)


def with_growing_steps(rows: Iterable[Row]) -> Iterator[tuple[int, dict[str, float]]]:
    """Yields (env_steps, metrics) with increasing steps, because W&B ignores all others.

    Rows with repeated steps, as after a crash, are dropped. An evaluation in such a row is logged at the previous
    step plus 1.
    """
    step = -1
    for row in rows:
        if (env_steps := step_of(row)) > step:
            step = env_steps
            yield step, scalars(row)
        elif EVAL_RETURN in row:
            step += 1
            yield step, {tag: value for tag, value in scalars(row).items() if tag.startswith(EVAL)}


def _set_up_wandb() -> None:
    """Imports wandb and starts its service process. Needs no network."""
    # Otherwise wandb sends its own telemetry at exit, and waits for the network.
    os.environ.setdefault("WANDB_ERROR_REPORTING", "false")
    import wandb

    # A silent wandb prints nothing, and doesn't ask for an API key on the terminal.
    wandb.setup(wandb.Settings(silent=True))
