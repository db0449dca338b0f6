"""Every test: one torch thread, and no thread left behind. Only ``pytest -m cuda`` sees a GPU."""

import gc
import math
import os
import signal
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
import torch
from zmq.utils import garbage

from tests.end_to_end.processes import Processes
from tests.environments.pools import OPEN_POOLS
from tests.ports import RESERVATIONS
from tests.waiting import LIMIT_S
from zpala.system.device_choice import try_device
from zpala.system.threads import ThreadErrorCollector

PROGRESS_BAR = "tqdm_monitor"  # a thread that PyTorch's exporter starts once
FIRST_FOLDERS = (
    "end_to_end",
    "examples",
    "sim",
)  # their files take longest: at the end, one worker would be left alone with one


def pytest_configure(config: pytest.Config) -> None:
    """A process can't hide a GPU after using it, so the tests with the mark ``cuda`` have a session of their own."""
    if config.option.markexpr != "cuda":
        os.environ["CUDA_VISIBLE_DEVICES"] = ""  # Child processes inherit it.
    elif problem := try_device(torch.device("cuda")):
        raise pytest.UsageError(f"these tests need a GPU, but {problem}. 'make test-all' tests a pretended one.")


def pytest_sessionstart() -> None:
    """With Python's threshold of 700 new objects, the garbage collector takes seconds of every worker."""
    gc.set_threshold(50_000)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    items.sort(key=lambda item: item.path.parent.name not in FIRST_FOLDERS)
    if config.option.markexpr == "cuda":
        return
    for item in items:
        if item.get_closest_marker("cuda") is not None:
            item.add_marker(pytest.mark.skip(reason="needs a GPU: run 'make test-gpu' or 'pytest -m cuda'"))


def pytest_collection_finish() -> None:
    """All modules are imported now. Without this, every full garbage collection would visit their objects again."""
    gc.collect()
    gc.freeze()


def pytest_unconfigure() -> None:
    """Triton reports frozen objects as leaks when the process ends."""
    gc.unfreeze()


@pytest.fixture(autouse=True, scope="session")
def _hangup_is_heard() -> None:
    """Under nohup it would be ignored, by this process and by all that it starts: tests set what they are about."""
    signal.signal(signal.SIGHUP, signal.SIG_DFL)


@pytest.fixture(autouse=True, scope="module")
def _own_state_folder(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Training stores the checksums of trusted runs. Those of the tests don't belong in the home folder.

    Each file has its own checksums, so that its results don't depend on the files that ran before it.
    """
    os.environ["XDG_STATE_HOME"] = str(tmp_path_factory.mktemp("state"))


@pytest.fixture(autouse=True, scope="session")
def _no_token(tmp_path_factory: pytest.TempPathFactory) -> None:
    """The developer's own token would encrypt the connections of tests that speak to nodes without one."""
    os.environ.pop("ZPALA_TOKEN", None)
    os.environ["XDG_CONFIG_HOME"] = str(tmp_path_factory.mktemp("config"))


@pytest.fixture(autouse=True, scope="session")
def _no_compiler() -> None:
    """Nodes neither compile their steps nor use those that earlier runs on this machine have compiled."""
    os.environ["CXX"] = "no-compiler"


@pytest.fixture(autouse=True, scope="session")
def _zero_copy_thread() -> None:
    """pyzmq frees zero-copy buffers in a thread that lives as long as the process: it belongs to no single test."""
    garbage.gc.start()


@pytest.fixture(autouse=True, scope="session")
def _one_torch_thread() -> None:
    torch.set_flush_denormal(True)
    torch.set_num_threads(1)


@pytest.fixture(autouse=True)
def _no_thread_left() -> Iterator[None]:
    """A thread that outlives its test would run into the next one."""
    before = set(threading.enumerate())
    yield
    while OPEN_POOLS:
        OPEN_POOLS.pop().close()
    new = [thread for thread in threading.enumerate() if thread not in before and thread.name != PROGRESS_BAR]
    for thread in new:
        thread.join(LIMIT_S)
    left = [thread.name for thread in new if thread.is_alive()]
    assert not left, f"threads left behind: {left}"


@pytest.fixture(autouse=True)
def _ports_are_released() -> Iterator[None]:
    with RESERVATIONS:
        yield


@pytest.fixture
def _no_model_is_behind(monkeypatch: pytest.MonkeyPatch) -> None:
    """A thread that loses the CPU for a moment misses many tiny updates, and would copy a peer instead of averaging."""
    monkeypatch.setattr("zpala.gossip.plausibility.BEHIND_UPDATES_MIN", math.inf)


@pytest.fixture
def supervisor() -> ThreadErrorCollector:
    return ThreadErrorCollector()


@pytest.fixture
def processes(tmp_path: Path) -> Iterator[Processes]:
    """Starts ``zpala`` processes, and ends them whatever happens to the test."""
    with closing(Processes(tmp_path)) as made:
        yield made
