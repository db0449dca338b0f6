"""The identity of an environment instance: an index for its port or licence, and a folder for its files.

Each node has a block of ``BLOCK`` indices, so an index doesn't depend on the settings or on the
number of other nodes:

| indices                   | used by                                                          |
|---------------------------|------------------------------------------------------------------|
| ``256 * rank + 0..223``   | the node's environments in training                              |
| ``256 * rank + 224..239`` | the node's evaluations during training                           |
| ``240..255``              | commands outside a run, such as ``zpala eval`` and ``env check`` |
"""

import secrets
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

# The parameter through which a factory receives its ``Instance``. It has a prefix because
# scheduling and routing environments often have their own parameter "instance".
PARAMETER = "zpala_instance"
BLOCK = 256
EVALUATION_MAX = 16  # The largest number of instances in one evaluation.
TRAINING_MAX = BLOCK - 2 * EVALUATION_MAX  # The largest number of training instances of one node.
FIRST_OF_COMMANDS = BLOCK - EVALUATION_MAX  # The first index for commands outside a run.


@dataclass(frozen=True, slots=True)
class Instance:
    """The identity of one environment instance, from which it can derive its own port and files.

    An environment's factory or class receives it if it has a parameter named ``zpala_instance``. The replacement of
    a crashed environment instance gets the same identity. A factory of a vector environment gets the identity of
    its first environment, and may use ``num_envs`` indices from there on.

    Attributes:
        index: A small integer that is unique among the cluster's live environment instances. Add it to a base
            port.
        directory: An existing folder for this instance alone. It is in the run directory during
            training, and temporary otherwise.
        evaluation: Whether the instance plays episodes for an evaluation or a video, and not for
            training.

    Example:
        ```python
        def make(zpala_instance: zpala.Instance) -> gymnasium.Env:
            port = 9000 + zpala_instance.index
            return MySimulator(port=port, log_directory=zpala_instance.directory)
        ```
    """

    index: int
    directory: Path
    evaluation: bool = False


def numbered_instances(first: int, count: int, folder: Path, *, evaluation: bool = False) -> list[Instance]:
    """Returns ``count`` environment identities, numbered from ``first``. It doesn't create their directories."""
    return [Instance(index, folder.absolute() / str(index), evaluation) for index in range(first, first + count)]


@contextmanager
def temporary_instances(
    count: int, first: int = FIRST_OF_COMMANDS, *, evaluation: bool = False
) -> Iterator[list[Instance]]:
    folder = temporary_folder()
    try:
        yield numbered_instances(first, count, folder, evaluation=evaluation)
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def temporary_folder() -> Path:
    """Returns an unused path in the system's temporary directory, without creating it.

    Most environments need no files, and must also work where no temporary directory is writable.
    """
    name = f"zpala-instances-{secrets.token_hex(8)}"
    try:
        return Path(tempfile.gettempdir(), name)
    except FileNotFoundError:
        return Path(name)
