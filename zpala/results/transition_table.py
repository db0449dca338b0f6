"""Converts a run's experience logs into a table of transitions, in the units of its environment.

This module reads only the log files (``experience/files.py``), and executes none of the run's code.
"""

import logging
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
from gymnasium import spaces
from numpy.typing import ArrayLike, NDArray

from zpala.environments.spaces.actions import sizes, starts
from zpala.environments.spaces.observations import BoxEncoder, leaves
from zpala.environments.spaces.storage_format import StorageFormat
from zpala.errors import RunDirectoryError
from zpala.experience.files import ArrayLayout, LogFileChunk, SpaceLayout, read_files
from zpala.experience.transition_records import EPISODE, NEXT, RESTART, SLOT, STEP, Steps
from zpala.gossip.hosts import labels_of
from zpala.gossip.messages import ExperienceLogId
from zpala.runs.absent_nodes import absent_hosts
from zpala.runs.directory import check_run_format, node_directories
from zpala.runs.process_status import ProcessStatus, read_process_facts
from zpala.system.stdio import printable

Columns = dict[str, NDArray[Any]]

_log = logging.getLogger(__name__)


def units_of(environment: StorageFormat) -> SpaceLayout:
    """Returns the layout that decodes the experience log's observations and actions into the environment's units.

    It inverts the encoding of ``environments/spaces/``.
    """
    encoder = environment.encoder
    offsets = [part.offset for part in encoder.parts[: len(encoder.leaves)]] or [0]
    observations = []
    for leaf, offset, (_, space) in zip(encoder.leaves, offsets, leaves(environment.observation_space), strict=True):
        dtype = leaf.dtype if leaf.space_dtype.kind == "f" else leaf.space_dtype
        array = ArrayLayout(name=leaf.name, offset=offset, shape=leaf.space_shape, dtype=dtype.str)
        if isinstance(leaf, BoxEncoder):
            array.stored_dtype = leaf.dtype.str
            array.axes = leaf.order or ()
            array.scale = _shortest(leaf.divisors)
        else:
            array.one_hot = list(sizes(space))
            array.start = _shortest(starts(space))
        observations.append(array)
    space = environment.action_space
    action = ArrayLayout(shape=space.shape or (), dtype=np.dtype(space.dtype).str)
    if isinstance(space, spaces.Box):
        action.bounds = (_shortest(space.low), _shortest(space.high))
    else:
        action.start = _shortest(starts(space))
    return SpaceLayout(
        observations=observations,
        actions=[action],
        agents=[*map(str, environment.agents)] or [""],
        has_action_memory=environment.spec.action_memory,
        has_action_masks=environment.spec.masked is not None,
    )


def _shortest(numbers: ArrayLike) -> list[float]:
    """Returns the ``numbers`` as a flat list, or one of them if all are equal.

    Infinities become the largest finite floats, because JSON can't represent them.
    """
    flat: list[float] = np.nan_to_num(np.ravel(numbers).astype(np.float64)).tolist()
    return flat if len(set(flat)) > 1 else flat[:1]


def read_steps(run: Path) -> Columns:
    """Returns the transitions in the experience logs of ``run``, as arrays by column name; see ``Run.steps``."""
    check_run_format(run)
    nodes = node_directories(run)
    tables = list(_tables(nodes))
    if not tables:
        facts = read_process_facts(nodes[0]) or ProcessStatus()
        reason = printable(facts.why_no_log) or "no node has written an intact step yet"
        raise RunDirectoryError(f"{run} has no log of experience: {reason}.")
    if absent := absent_hosts(nodes):
        _log.warning("%s has no files of %s, so their steps are left out", run, labels_of(absent))
    names = list(tables[-1])
    if left_out := sum(len(table["step"]) for table in tables if list(table) != names):
        _log.warning("%s: %s earlier steps have other spaces than the newest, and are left out", run, f"{left_out:,}")
    tables = [table for table in tables if list(table) == names]
    simulators, agents, episodes, steps = (
        np.concatenate([table[name] for table in tables]) for name in ("simulator", "agent", "episode", "step")
    )
    order = np.lexsort((steps, _first_indices(agents), episodes, _first_indices(simulators)))
    return {name: np.concatenate([table.pop(name) for table in tables])[order] for name in names}


def _first_indices(names: NDArray[np.object_]) -> NDArray[np.int64]:
    """Replaces each name by the index of its first occurrence. Integers sort much faster than strings."""
    firsts: dict[str, int] = {}
    return np.array([firsts.setdefault(name, index) for index, name in enumerate(names)])


def _tables(nodes: list[Path]) -> Iterator[Columns]:
    """Yields a table for each experience log file, oldest first, without transitions that an earlier file has."""
    lengths: Counter[ExperienceLogId] = Counter()
    for file in read_files(nodes):
        log, first, data = file.chunk
        steps = np.frombuffer(data, file.header.dtype)[max(0, lengths[log] - first) :]
        try:
            if len(steps):
                yield _columns(file, steps)
                lengths[log] = max(lengths[log], first) + len(steps)
        except ValueError, TypeError, IndexError, OverflowError:
            _log.warning("%s: its header doesn't describe its steps, so they are left out", file.path)


def _columns(file: LogFileChunk, steps: Steps) -> Columns:
    units = file.header.units
    count = len(steps)

    def field(name: str, dtype: type) -> NDArray[Any]:
        return steps[name].reshape(count).astype(dtype)

    environments, agents = np.divmod(field(SLOT, np.int64), len(units.agents))
    keys, simulators = np.unique(environments << 32 | field(RESTART, np.int64), return_inverse=True)
    log = file.header.log
    names = [f"{log.rank}-{log.number}-{key >> 32}-{key % 2**32}" for key in keys.tolist()]
    return {
        "simulator": np.array(names, object)[simulators],
        "agent": np.array(units.agents, object)[agents],
        "episode": field(EPISODE, np.int64),
        "step": field(STEP, np.int64),
        **_in_units("observation", steps["observations"], units.observations),
        **_in_units("action", steps["actions"], units.actions),
        "reward": field("raw_rewards", np.float32),
        "learned_reward": field("rewards", np.float32),
        **_in_units("next_observation", steps[NEXT], units.observations),
        "terminated": field("terminated", np.bool_),
        "truncated": field("truncated", np.bool_),
    }


def _in_units(prefix: str, stored: NDArray[Any], arrays: list[ArrayLayout]) -> Columns:
    """Decodes the logged observations or actions ``stored`` [N, ...] into one column per scalar.

    ``arrays`` describes how a row stores each array of the space. Column names begin with ``prefix``.
    """
    rows = np.ascontiguousarray(stored).reshape(len(stored), -1).view(np.uint8)
    bytes_left = rows.shape[1]
    columns = {}
    for array in arrays:
        dtype = np.dtype(array.stored_dtype) if stored.dtype == np.uint8 else stored.dtype
        size = array.width * dtype.itemsize
        bytes_left -= size
        if bytes_left < 0:  # The header is untrusted, and overlapping arrays could exhaust memory.
            raise ValueError("the arrays are larger than their field")
        values = _decoded(rows[:, array.offset : array.offset + size].view(dtype), array)
        name = f"{prefix}.{array.name}" if array.name else prefix
        for index in np.ndindex(array.shape):
            columns[".".join([name, *map(str, index)])] = values[:, *index]
    return columns


def _decoded(values: NDArray[Any], array: ArrayLayout) -> NDArray[Any]:
    """Decodes ``values`` [N, width] from the experience log into the environment's units and shape [N, *shape]."""
    if array.one_hot:
        blocks = np.split(values, np.cumsum(array.one_hot[:-1], dtype=int), axis=1)
        values = np.stack([block.argmax(axis=1) for block in blocks], axis=1)
    if values.dtype != np.uint8:  # Pixels are stored unchanged, and would take eight times their memory here.
        values = values.astype(np.float64)
        values *= array.scale
        values += array.start
        if array.bounds is not None:
            np.clip(values, *array.bounds, out=values)
        if np.dtype(array.dtype).kind != "f":
            values = np.rint(values)
    if array.axes:
        values = values.reshape(len(values), *(array.shape[axis] for axis in array.axes))
        values = np.moveaxis(values, range(1, values.ndim), [axis + 1 for axis in array.axes])
    return values.astype(array.dtype).reshape(len(values), *array.shape)
