"""The identity of a simulator: an index for its port or licence, and a folder for its files.

Each node has a block of ``BLOCK`` indices, so an index doesn't depend on the settings or the number of other nodes:

=========================  ==========================================================================
``256 * rank + 0..223``    the node's environments in training
``256 * rank + 224..239``  its evaluations during training
``240..255``               commands outside a run, such as ``zpala eval`` and ``zpala env check``
=========================  ==========================================================================
"""

from __future__ import annotations

import secrets
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

# of a factory; scheduling and routing environments have a parameter "instance" of their own
PARAMETER = "zpala_instance"
BLOCK = 256
EVALUATION_MAX = 16  # instances of one evaluation
TRAINING_MAX = BLOCK - 2 * EVALUATION_MAX  # instances of one node
FIRST_OF_COMMANDS = BLOCK - EVALUATION_MAX


@dataclass(frozen=True, slots=True)
class Instance:
    """The identity of one simulator. A factory or class gets it if it has a parameter named ``zpala_instance``.

    The replacement of a crashed simulator gets the same identity. A factory of a vector environment gets the identity of its first
    environment, and may use ``num_envs`` indices from there on.

    Attributes:
        index: A small integer that no other live simulator of the cluster has. Add it to a base port.
        directory: An existing folder for this simulator alone. It is in the run directory during training, and temporary otherwise.
        evaluation: Whether the simulator plays episodes for an evaluation or a video, and not for training.
    """

    index: int
    directory: Path
    evaluation: bool = False


def numbered_instances(
    first: int, count: int, folder: Path, *, evaluation: bool = False
) -> list[Instance]:
    """Returns ``count`` instances from the index ``first`` on. A directory below ``folder`` is created only when a factory asks for it."""
    return [
        Instance(index, folder.absolute() / str(index), evaluation)
        for index in range(first, first + count)
    ]


@contextmanager
def temporary_instances(
    count: int, first: int = FIRST_OF_COMMANDS, *, evaluation: bool = False
) -> Iterator[list[Instance]]:
    """Yields instances whose directories are deleted at the end of the block."""
    folder = temporary_folder()
    try:
        yield numbered_instances(first, count, folder, evaluation=evaluation)
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def temporary_folder() -> Path:
    """Returns an unused path among the temporary files. It isn't created, because most environments also work without such files."""
    name = f"zpala-instances-{secrets.token_hex(8)}"
    try:
        return Path(tempfile.gettempdir(), name)
    except FileNotFoundError:
        return Path(name)
