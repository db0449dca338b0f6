"""Two jets reduce the drag of a cylinder (Rabault et al. 2019, arXiv 1808.07664). A step takes seconds.

    git clone https://github.com/jerabaul29/Cylinder2DFlowControlDRL && git -C Cylinder2DFlowControlDRL checkout c961aad
    micromamba create -n cylinder -c conda-forge python=3.11 fenics=2019.1.0 pip   # then install zpala there
    export LD_PRELOAD=$CONDA_PREFIX/lib/libstdc++.so.6
    zpala launch --env tests/benchmarks/cylinder.py:Cylinder --algorithm ppo --num-envs 1 -n 2 \
        --set algorithm.num_steps=16 --env-arg calls=calls.txt

The solver, the mesh and the initial flow are those of the clone. The probes and the reward follow the paper.
"""

from __future__ import annotations

import importlib
import os
import sys
import time
import types
from pathlib import Path
from typing import Any

import gymnasium
import numpy as np

TIME_STEPS = 50  # per action
EPISODE_STEPS = 80
JET_FLOW_MAX = 0.01
SMOOTHING = 0.1  # In each time step, the jets move by this share of the way to the action.
DRAG_WITHOUT_CONTROL = 0.159
LIFT_WEIGHT = 0.2
PROBES = [
    *((x, y) for x in (0.075, *np.linspace(0.1, 0.45, 8)) for y in np.linspace(-0.15, 0.15, 7)),
    *((x, y) for x in (-0.025, 0.0, 0.025, 0.05) for y in (-0.15, -0.1, 0.1, 0.15)),
    *((r * np.cos(a), r * np.sin(a)) for r in (0.07, 0.1) for a in np.radians(range(0, 360, 10))),
]
# The clone is written for Python 2 and FEniCS 2017. These replacements port the two files that are needed.
PORTS = {
    "jet_bcs": {"(Expression)": "(UserExpression)", "self.Q = Q": "self.Q = Q; super().__init__(**kwargs)"},
    "flow_solver": {
        "from printind.printind_function import printiv": "printiv = id",
        "mpi_comm_world()": "MPI.comm_world",
        'map(lambda x: LUSolver("mumps"), range(3))': '[LUSolver("mumps") for _ in range(3)]',
        "s.parameters['reuse_factorization'] = True": "pass",
        "] + jet_tags": "] + list(jet_tags)",
    },
}


def import_solver(folder: Path) -> Any:
    """Returns the clone's class ``FlowSolver``."""
    for name, replacements in PORTS.items():
        source = (folder / f"{name}.py").read_text().partition("if __name__")[0]
        for old, new in replacements.items():
            source = source.replace(old, new)
        sys.modules[name] = types.ModuleType(name)
        exec(compile(source, folder / f"{name}.py", "exec"), vars(sys.modules[name]))  # noqa: S102
    return sys.modules["flow_solver"].FlowSolver


class Cylinder(gymnasium.Env[Any, Any]):
    """The agent sees 151 pressures, and chooses how much one jet blows and the other one sucks.

    Args:
        calls: A file that gets a line for every call: the process id, and the monotonic times of its start and end.
    """

    observation_space = gymnasium.spaces.Box(-np.inf, np.inf, (len(PROBES),), np.float32)
    action_space = gymnasium.spaces.Box(-1.0, 1.0, (1,), np.float32)

    def __init__(self, clone: str = "Cylinder2DFlowControlDRL", calls: str = "") -> None:
        self._dolfin = dolfin = importlib.import_module("dolfin")
        self._calls = calls
        folder = Path(clone, "Cylinder2DFlowControlWithRL").resolve()
        mesh = folder / "ANN_controlled_flow_learning/mesh"

        def inflow(grid: Any, degree: int) -> Any:
            low, high = grid.coordinates()[:, 1].min(), grid.coordinates()[:, 1].max()
            return dolfin.Expression(("6*(x[1]-a)*(b-x[1])/(b-a)/(b-a)", "0"), a=low, b=high, degree=degree)

        initial = {name: str(mesh / f"{name}.xdmf") for name in ("u_init", "p_init")}
        self._flow = flow = import_solver(folder)(
            {"mu": 1e-3, "rho": 1, "inflow_profile": inflow, **initial},
            {"mesh": str(mesh / "turek_2d.h5"), "jet_radius": 0.05, "jet_width": 10, "jet_positions": [90, 270]},
            {"dt": 5e-4},
        )
        self._initial = flow.u_n.copy(deepcopy=True), flow.p_n.copy(deepcopy=True)
        stress = 2 * flow.viscosity * dolfin.sym(dolfin.grad(flow.u_)) - flow.p_ * dolfin.Identity(2)
        force = dolfin.dot(stress - flow.density * dolfin.outer(flow.u_, flow.u_), flow.normal)
        surfaces = [flow.ext_surface_measure(tag) for tag in flow.cylinder_surface_tags]
        self._forces = [dolfin.Form(sum(force[axis] * surface for surface in surfaces)) for axis in (0, 1)]

    def reset(self, *, seed: int | None = None, options: Any = None) -> Any:
        super().reset(seed=seed)
        began = time.monotonic()
        self._flow.u_n.assign(self._initial[0])
        self._flow.p_n.assign(self._initial[1])
        self._jet = 0.0
        self._steps = 0
        self._flow.evolve([0.0, 0.0])
        return self._observe(began), {}

    def step(self, action: Any) -> Any:
        began = time.monotonic()
        forces = []
        for _ in range(TIME_STEPS):
            self._jet += SMOOTHING * (JET_FLOW_MAX * float(action[0]) - self._jet)
            self._flow.evolve([self._jet, -self._jet])
            forces.append([self._dolfin.assemble(form) for form in self._forces])
        drag, lift = np.mean(forces, axis=0)  # The normals point into the cylinder, so the drag is negative.
        self._steps += 1
        reward = float(drag + DRAG_WITHOUT_CONTROL - LIFT_WEIGHT * abs(lift))
        return self._observe(began), reward, False, self._steps == EPISODE_STEPS, {}

    def _observe(self, began: float) -> Any:
        pressures = np.array([self._flow.p_(point) for point in PROBES], np.float32)
        if self._calls:
            with Path(self._calls).open("a") as file:
                print(os.getpid(), began, time.monotonic(), file=file)
        return pressures
