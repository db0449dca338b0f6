"""Tells how many copies of this process torchrun, mpirun or srun has started."""

import functools
import logging
import os
from collections.abc import Mapping
from typing import NamedTuple

# The innermost launcher comes first: srun may start mpirun's daemons, and either may start torchrun.
_VARIABLES = ("WORLD_SIZE", "OMPI_COMM_WORLD_SIZE", "PMI_SIZE", "SLURM_STEP_NUM_TASKS")

_log = logging.getLogger(__name__)


class ProcessCount(NamedTuple):
    """The number of started processes, and the variable that says so."""

    number: int = 1
    variable: str = ""

    def __str__(self) -> str:
        return f"{self.number} processes were started ({self.variable})"

    def warn_if_more_than(self, nodes: int) -> None:
        if self.number > nodes:
            _log.warning("%s, but this run has only %d node(s) so far; the others may train separately", self, nodes)


def process_count(environ: Mapping[str, str]) -> ProcessCount:
    for variable in _VARIABLES:
        if environ.get(variable, "").isdecimal():
            return ProcessCount(int(environ[variable]), variable)
    return ProcessCount()


@functools.cache
def initial_process_count() -> ProcessCount:
    """Returns the count as of the first call, which has to precede ``hide_job_layout``."""
    return process_count(os.environ)
