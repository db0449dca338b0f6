"""A solver in C whose MPI ranks each hold one cell of a rod, and an environment that starts it as the manual says."""

import subprocess
from typing import Any

import numpy as np
from gymnasium.spaces import Box

import zpala

STEPS = 10
# Rank 0 reads the heating. All ranks add it to their cell, and rank 0 prints their number and the sum of the cells.
SOURCE = r"""
#include <mpi.h>
#include <stdio.h>
int main(void) {
    int rank, size;
    double cell = 0, heating = 0, sum;
    MPI_Init(NULL, NULL);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    MPI_Comm_size(MPI_COMM_WORLD, &size);
    while (rank > 0 || scanf("%lf", &heating) == 1) {
        MPI_Bcast(&heating, 1, MPI_DOUBLE, 0, MPI_COMM_WORLD);
        cell = 0.5 * cell + heating;
        MPI_Reduce(&cell, &sum, 1, MPI_DOUBLE, MPI_SUM, 0, MPI_COMM_WORLD);
        if (rank == 0) printf("%d %f\n", size, sum), fflush(stdout);
    }
    return MPI_Abort(MPI_COMM_WORLD, 0);
}
"""


def make(solver: str) -> zpala.LoopEnv:
    """Every step earns the number of ranks. The solver runs on through all episodes, and is never ended here."""
    command = ["mpirun", "-n", "2", "--bind-to", "none", "--oversubscribe", "-x", "OMP_NUM_THREADS=1", solver]
    ranks: Any = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def simulate(agent: Any, seed: int) -> None:
        size, heat = 0.0, 0.0
        for _ in range(STEPS):
            print(agent.act(np.array([heat], np.float32), size)[0], file=ranks.stdin, flush=True)
            size, heat = map(float, ranks.stdout.readline().split())
        agent.end(np.array([heat], np.float32), size)

    return zpala.LoopEnv(simulate, Box(-4, 4, (1,)), Box(-1, 1, (1,)))
