"""``zpala/__init__.py`` imports a public name when it is first used, and nothing else with it."""

import runpy
import subprocess
import sys

import pytest

import zpala
from tests.waiting import LIMIT_S


def modules_loaded_by(code: str) -> set[str]:
    """Runs ``code`` in a new interpreter and returns the names of the modules that it has imported."""
    program = f"import sys\ntry:\n    {code}\nfinally:\n    print(*sys.modules, file=sys.stderr)"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=LIMIT_S, check=False)
    assert done.returncode == 0, done.stderr
    return set(done.stderr.split())


def test_every_public_name_exists() -> None:
    assert [name for name in zpala.__all__ if not hasattr(zpala, name)] == []


def test_another_system_is_refused_at_the_import(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "platform", "darwin")
    with pytest.raises(ImportError, match="Linux"):
        runpy.run_path(zpala.__file__)


def test_help_loads_no_library_that_takes_long_to_import() -> None:
    modules = modules_loaded_by(
        "import runpy; sys.argv = ['zpala', '--help']; runpy.run_module('zpala', run_name='__main__')"
    )
    assert "zpala.cli" in modules
    assert not modules & {"torch", "zmq", "gymnasium", "ale_py"}


@pytest.mark.slow
def test_launch_can_start_the_fork_server_before_it_imports_pytorch() -> None:
    assert "torch" not in modules_loaded_by("import zpala.cli.commands, zpala.cluster.fork_server_preload")


@pytest.mark.slow
def test_status_and_stop_answer_without_pytorch() -> None:
    assert "torch" not in modules_loaded_by(
        "import zpala.cluster.status, zpala.cluster.stop, zpala.cluster.remote.helper"
    )


@pytest.mark.slow
def test_plot_and_the_dashboard_need_no_memory_for_pytorch():
    assert "torch" not in modules_loaded_by("import zpala.results.plot, zpala.cluster.dashboard")


@pytest.mark.slow
def test_gossip_loads_nothing_of_reinforcement_learning_or_the_commands() -> None:
    modules = modules_loaded_by("from zpala import Gossip, rank")
    assert "zpala.averaging" in modules
    assert not modules & {"zpala.rl", "zpala.config", "zpala.runs", "zpala.node", "zpala.cli", "gymnasium"}
