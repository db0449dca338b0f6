"""A GPU is used only after a test kernel has run on it."""

import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch

from tests.rl.pretended_cuda import CPU, PretendedCuda, install
from zpala.cluster.fork_server_preload import preload_nodes
from zpala.diagnostics.machine_check import examine
from zpala.errors import ConfigError, Error, ExitCode
from zpala.results.evaluate import EvaluationOptions, evaluate_runs
from zpala.system.device_choice import FIRST_GPU_VARIABLE, WORKING_GPUS_VARIABLE, choose_device, working_gpus

# PyTorch counts a GPU in both cases.
OLD_DRIVER = "The NVIDIA driver on your system is too old (found version 12040). Please update your GPU driver"
OLD_GPU = "CUDA error: no kernel image is available for execution on the device\nCUDA kernel errors might be"


@pytest.fixture
def errors(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[str]]:
    """A machine with a GPU for each item of the list. An item is the error of that GPU's kernels, or ""."""
    errors: list[str] = []
    dispatch = PretendedCuda.__torch_dispatch__

    def run_or_fail(cuda: PretendedCuda, operation: Any, types: Any, arguments: Any = (), options: Any = None) -> Any:
        device = (options or {}).get("device", CPU)
        if device.type == "cuda" and (error := errors[device.index or 0]):
            raise RuntimeError(error)
        return dispatch(cuda, operation, types, arguments, options)

    monkeypatch.setattr(PretendedCuda, "__torch_dispatch__", run_or_fail)
    monkeypatch.setattr(torch.backends.cuda, "is_built", lambda: True)
    monkeypatch.delenv("SLURM_CPUS_ON_NODE", raising=False)
    with install(monkeypatch):
        monkeypatch.setattr(torch.cuda, "device_count", lambda: len(errors))
        yield errors


def test_the_nodes_of_a_machine_take_its_gpus_in_turn_and_skip_a_broken_one(errors: list[str]) -> None:
    errors += ["", "", OLD_GPU]
    choices = [choose_device("auto", node, 5) for node in range(5)]
    assert [choice.device.index for choice in choices] == [0, 1, 0, 0, 1]
    assert not any(choice.why_no_gpu for choice in choices)


@pytest.mark.parametrize("broken", range(3))
@pytest.mark.parametrize("launch", ["by hand", "one run", "two runs of a study"])
def test_two_nodes_get_the_two_working_gpus_of_three(errors, monkeypatch, broken, launch):
    errors += [OLD_GPU if index == broken else "" for index in range(3)]
    working = [index for index in range(3) if index != broken]
    if launch != "by hand":
        monkeypatch.setenv(WORKING_GPUS_VARIABLE, " ".join(map(str, working)))
    indices = []
    for number in range(2):
        node, nodes, first = (0, 1, number) if "study" in launch else (number, 2, 0)
        monkeypatch.setenv(FIRST_GPU_VARIABLE, str(first))
        indices.append(choose_device("auto", node, nodes).device.index)
    assert sorted(indices) == working


@pytest.mark.parametrize(("name", "indices"), [("cuda", [0, 1, 0]), ("cuda:1", [1, 1, 1])])
def test_nodes_that_insist_on_a_gpu_share_one_only_if_they_name_it(
    errors: list[str], name: str, indices: list[int]
) -> None:
    errors += ["", ""]
    assert [choose_device(name, node).device.index for node in range(3)] == indices


def test_a_node_that_was_planned_for_a_gpu_does_not_take_the_cpu(errors: list[str], monkeypatch) -> None:
    errors.append("CUDA error: out of memory")
    monkeypatch.setenv(WORKING_GPUS_VARIABLE, "0")
    with pytest.raises(Error, match=r"out of memory.*--device cpu"):
        choose_device("auto", 0)


@pytest.mark.parametrize(("error", "ending"), [(OLD_DRIVER, "(found version 12040)"), (OLD_GPU, "on the device")])
def test_auto_takes_the_cpu_if_no_kernel_runs(errors: list[str], error: str, ending: str) -> None:
    errors.append(error)
    choice = choose_device("auto", 0)
    assert choice.device == CPU
    assert choice.has_failed
    assert choice.why_no_gpu.endswith(ending)


@pytest.mark.parametrize("name", ["auto", "cpu"])
def test_a_node_on_the_cpu_omits_pytorch_s_warning_of_the_driver(errors: list[str], name: str) -> None:
    errors.append(OLD_DRIVER)
    with warnings.catch_warnings(record=True, action="always") as shown:
        choose_device(name, 0)
        warnings.warn(f"CUDA initialization: {OLD_DRIVER}", stacklevel=1)
    assert not shown


@pytest.mark.parametrize(("is_built", "reason"), [(True, "0 CUDA device"), (False, "without CUDA")])
def test_a_machine_without_a_gpu_has_not_failed(
    errors: list[str], monkeypatch: pytest.MonkeyPatch, is_built: bool, reason: str
) -> None:
    monkeypatch.setattr(torch.backends.cuda, "is_built", lambda: is_built)
    choice = choose_device("auto", 0)
    assert (choice.device, choice.has_failed) == (CPU, False)
    assert reason in choice.why_no_gpu


def test_a_slurm_job_takes_another_job_s_gpu_only_on_request(
    errors: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    errors.append("")
    monkeypatch.setenv("SLURM_CPUS_ON_NODE", "7")
    for name in ("SLURM_JOB_GPUS", "SLURM_GPUS_ON_NODE", "CUDA_VISIBLE_DEVICES"):
        monkeypatch.delenv(name, raising=False)
    assert [choose_device(name, 0).device.type for name in ("auto", "cuda")] == ["cpu", "cuda"]


@pytest.mark.parametrize(("name", "reason"), [("cuda", "too old"), ("cuda:1", "1 CUDA device")])
def test_a_requested_gpu_that_does_not_work_is_an_error(
    errors: list[str], tmp_path: Path, name: str, reason: str
) -> None:
    errors.append(OLD_DRIVER)
    with pytest.raises(Error, match=rf"^node\.device: {name} .*{reason}.*--device cpu") as caught:
        choose_device(name, 0)
    assert caught.value.exit_code == ExitCode.UNEXPECTED
    with pytest.raises(ConfigError, match=rf"^--device {name}.*{reason}.*--device cpu"):
        evaluate_runs([tmp_path], EvaluationOptions(episodes=1, device=name))


@pytest.mark.slow
def test_a_launcher_counts_no_gpu_whose_kernel_fails(errors: list[str]) -> None:
    errors.append("")  # This process counts a GPU, but the child that tries it has none.
    assert [working_gpus(name, preload_nodes()) for name in ("auto", "cpu", "cuda")] == [[], [], [0]]


def test_zpala_status_shows_which_gpus_work(errors: list[str]) -> None:
    errors += [OLD_GPU, ""]
    (row,) = (finding for finding in examine() if finding.subject == "CUDA devices")
    assert row.value == "Pretended GPU"
    assert "no kernel image" in row.advice
