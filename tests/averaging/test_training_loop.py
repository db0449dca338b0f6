"""``zpala.Gossip`` in training loops. Each process of a run is a thread here, with its own sockets."""

import copy
import itertools
import multiprocessing
import re
import threading
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_model
from torch import nn
from torch.nn.utils import prune

import zpala
from tests.end_to_end.processes import ZPALA, Processes
from tests.ports import free_ports
from tests.waiting import LIMIT_S
from zpala.averaging.flat_model import FlatModel
from zpala.averaging.optimizer_state_transfer import OptimizerStateCopier
from zpala.averaging.training_loop import TrainingLoopModel
from zpala.errors import NetworkError

WEIGHTS = torch.tensor([[2.0, -3.0]])
STEPS = 1_500


def write_hosts(folder: Path, count: int) -> Path:
    hosts = folder / "hosts.txt"
    hosts.write_text("".join(f"n{i} 127.0.0.1:{port}\n" for i, port in enumerate(free_ports(count))), encoding="utf-8")
    return hosts


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.scale = nn.BatchNorm1d(2, affine=False)
        self.linear = nn.Linear(2, 1, bias=False)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.scale(x)  # only its statistics are looked at
        result: torch.Tensor = self.linear(x)
        return result


@pytest.mark.slow
def test_processes_learn_what_only_others_have_seen(tmp_path: Path) -> None:
    """Process 0 has data about the first weight only, process 1 about the second. Process 2 has none, and joins late.

    Process 1 has made a step before, as after loading a checkpoint: all begin with its model.
    """
    hosts = write_hosts(tmp_path, 3)
    half, joined = threading.Event(), threading.Event()
    loaded = torch.full((1, 2), 0.5)
    limited_ranks: set[int] = set()
    finished_ranks: set[int] = set()
    deadline = time.monotonic() + LIMIT_S

    def train(rank: int) -> tuple[Model, int]:
        random = torch.Generator().manual_seed(rank)
        model = Model()
        nn.init.normal_(model.linear.weight, generator=random)
        optimizer = torch.optim.Adam(model.parameters())
        if rank == 1:
            model.linear.weight.grad = torch.zeros(1, 2)
            optimizer.step()
            nn.init.constant_(model.linear.weight, 0.5)
        if rank == 2:
            assert half.wait(LIMIT_S)
        with zpala.Gossip(model, optimizer, peers=hosts, name=f"n{rank}", wait_for=2, max_staleness=4) as gossip:
            if rank == 2:
                joined.set()
                assert gossip.steps == int(optimizer.state[model.linear.weight]["step"])
                return model, gossip.steps
            assert (gossip.rank, gossip.size) == (rank, 3)
            torch.testing.assert_close(model.linear.weight.detach(), loaded, atol=0, rtol=0)

            def learn(learning_rate: float) -> None:
                x = torch.zeros(16, 2)
                x[:, rank] = 5.0 + torch.randn(16, generator=random)
                optimizer.param_groups[0]["lr"] = learning_rate
                optimizer.zero_grad()
                ((model(x) - x @ WEIGHTS.T) ** 2).mean().backward()
                optimizer.step()
                gossip.step()

            # Without the staleness limit, these data drive the models too far apart within 50 steps.
            while len(limited_ranks) < 2:
                assert time.monotonic() < deadline, "the staleness limit has not begun"
                learn(0.0)
                time.sleep(0.03)
                if gossip._connection.view.eligible:
                    limited_ranks.add(rank)
            for step in range(STEPS):
                learn(0.02)
                if step == STEPS // 2:
                    half.set()
            finished_ranks.add(rank)
            # A process hands out its state only in a step, and needs all the steps of the other one.
            while not joined.wait(0.01) or len(finished_ranks) < 2:
                assert time.monotonic() < deadline, "process 2 has not joined, or the other one has not finished"
                learn(0.02)
            return model, int(optimizer.state[model.linear.weight]["step"])

    with ThreadPoolExecutor(3) as pool:
        (first, _), (second, _), (late, late_steps) = pool.map(train, range(3))
    for model in (first, second):
        torch.testing.assert_close(model.linear.weight.detach(), WEIGHTS, atol=0.1, rtol=0)
        assert model.scale.running_mean is not None
        assert (model.scale.running_mean > 0).all()  # its own data have zeros in one column
    assert late_steps >= STEPS // 4
    assert (late.linear.weight.detach() - WEIGHTS).abs().max() < 1.5


def test_models_that_cannot_be_averaged_are_rejected(tmp_path: Path) -> None:
    hosts = write_hosts(tmp_path, 1)
    with pytest.raises(TypeError, match=r"weight is torch.bfloat16, but only float32 can be averaged"):
        zpala.Gossip(nn.Linear(2, 1, dtype=torch.bfloat16), peers=hosts)
    with pytest.raises(zpala.ConfigError, match="max_stalenes"):
        zpala.Gossip(nn.Linear(2, 1), peers=hosts, max_stalenes=3)
    with pytest.raises(TypeError, match=r"Combine several: nn.ModuleList\(\[actor, critic\]\)"):
        zpala.Gossip([nn.Linear(2, 1), nn.Linear(2, 1)], peers=hosts)  # type: ignore[arg-type]
    model = nn.Linear(2, 1)
    model.register_parameter("scale", nn.Parameter(torch.zeros(1, device="meta")))
    with pytest.raises(TypeError, match="scale is on meta, other parameters are on cpu"):
        zpala.Gossip(model, peers=hosts)


def test_tensors_that_are_replaced_are_followed_and_new_layers_refused() -> None:
    first = nn.Linear(2, 2)
    model = nn.Sequential(first, nn.LSTM(2, 1))
    model.register_buffer("mask", torch.full((2, 2), -torch.inf).triu(1))
    model.register_buffer("table", torch.zeros(2))
    flat = FlatModel(model.share_memory())
    assert "mask" not in flat.views(flat.parameters)  # the difference of two infinite numbers is nan
    model.to(torch.float64).to(torch.float32)
    model.table = torch.zeros(3)  # for longer inputs
    nn.init.ones_(first.weight)
    flat.follow()
    flat.parameters.add_(1.0)
    torch.testing.assert_close(first.weight.detach(), torch.full((2, 2), 2.0))
    assert first.weight.is_shared()  # type: ignore[no-untyped-call] # other processes of this machine train it, too
    model.append(nn.Linear(1, 1))
    flat._search_at = 0.0
    with pytest.raises(RuntimeError, match=r"2.bias was added or removed after Gossip\(model\)"):
        flat.follow()


def test_a_parameter_that_is_pruned_later_is_refused_and_keeps_its_values() -> None:
    model = nn.Linear(2, 2)
    flat = FlatModel(model)
    before = model.weight.detach().clone()
    prune.l1_unstructured(model, "weight", amount=0.5)  # type: ignore[no-untyped-call]
    with pytest.raises(RuntimeError, match="weight"):
        flat.follow()
    torch.testing.assert_close(model.get_parameter("weight_orig").detach(), before)


def test_frozen_parameters_stay_local_whatever_their_dtype() -> None:
    """As the base model of adapters, which differ from it in dtype and device."""
    linear = nn.Linear(2, 2)
    base = nn.Sequential(linear, nn.BatchNorm1d(2)).requires_grad_(False).bfloat16()
    model = nn.ModuleDict(
        {"base": base, "offloaded": nn.Linear(2, 2, device="meta").requires_grad_(False), "adapter": nn.Linear(2, 2)}
    )
    flat = FlatModel(model)
    assert [name for name, *_ in flat.entries] == ["adapter.weight", "adapter.bias"]
    before = flat.frozen_checksum()
    nn.init.zeros_(linear.weight)
    assert not torch.equal(flat.frozen_checksum(), before)
    flat._search_at = 0.0
    model["adapter"].requires_grad_(False)
    flat.follow()
    linear.weight.requires_grad_(True)
    flat._search_at = 0.0
    with pytest.raises(RuntimeError, match=r"base.0.weight has been unfrozen after Gossip\(model\)"):
        flat.follow()
    with pytest.raises(TypeError, match="no parameters that train"):
        FlatModel(model["offloaded"])


def test_a_checkpoint_in_safetensors_format_has_all_tensors(tmp_path: Path) -> None:
    model = nn.Linear(2, 2)
    FlatModel(model)
    save_model(model, str(tmp_path / "model.safetensors"))
    torch.testing.assert_close(load_file(tmp_path / "model.safetensors"), dict(model.state_dict()))


@pytest.mark.cuda
def test_a_model_may_be_on_any_gpu() -> None:
    """Also on one that is not the current device, as in a new thread."""
    model = nn.Linear(2, 2).to(f"cuda:{torch.cuda.device_count() - 1}")
    flat = FlatModel(model)
    flat.parameters.fill_(3.0)
    assert model.weight.tolist() == [[3.0, 3.0], [3.0, 3.0]]


def test_only_running_statistics_do_not_count_for_distances() -> None:
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))
    assert FlatModel(model).trainable_from == 0
    assert FlatModel(nn.Sequential(*model, nn.BatchNorm1d(2))).trainable_from == 32  # mean and variance


def test_variances_stay_positive() -> None:
    """The variance of a rare feature is large for a few steps, and falls before the delta arrives."""
    norm = nn.BatchNorm1d(2)
    flat = FlatModel(norm)
    TrainingLoopModel(flat, OptimizerStateCopier([], flat)).add(torch.full_like(flat.parameters, -3.0))
    assert norm.get_buffer("running_mean").tolist() == [-3.0, -3.0]
    assert norm.get_buffer("running_var").tolist() == [0.5, 0.5]


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float32, torch.float64], ids=str)
def test_buffers_of_any_dtype_are_averaged_where_they_are_finite(
    dtype: torch.dtype, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    hosts = write_hosts(tmp_path, 2)
    models = [nn.Linear(2, 2), nn.Linear(2, 2)]
    both = threading.Barrier(2, timeout=LIMIT_S)
    deadline = time.monotonic() + LIMIT_S

    def tensor(*values: float) -> torch.Tensor:
        return torch.tensor(values, dtype=dtype)

    def averaged() -> bool:
        return all(model.get_buffer("running_mean")[0] == 2.0 for model in models)

    def train(rank: int) -> None:
        model = models[rank]
        model.register_buffer("running_mean", tensor(0.0, 5.0))
        model.register_buffer("table", tensor(0.1, 1.0))
        with zpala.Gossip(model, peers=hosts, name=f"n{rank}") as gossip:
            if rank == 1:
                model.running_mean = tensor(4.0, torch.nan)
                model.get_buffer("table")[1] = -torch.inf
            both.wait()
            while not averaged() and time.monotonic() < deadline:
                gossip.step()
                time.sleep(0.01)

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(train, range(2)))
    for model, last in zip(models, (1.0, -torch.inf), strict=True):
        torch.testing.assert_close(model.get_buffer("running_mean"), tensor(2.0, 5.0))
        torch.testing.assert_close(model.get_buffer("table"), tensor(0.1, last), rtol=0.0, atol=0.0)
    assert sum("running_mean" in message for message in caplog.messages) == 1


def test_fused_optimizers_continue_with_a_channels_last_model(tmp_path: Path) -> None:
    hosts = write_hosts(tmp_path, 1)
    torch.manual_seed(1)
    start, images = nn.Conv2d(2, 3, 3), torch.randn(2, 2, 3, 3)
    weights = []
    for averaged in (False, True):
        model = copy.deepcopy(start).to(memory_format=torch.channels_last)
        optimizer = torch.optim.Adam(model.parameters(), fused=True)
        for step in range(4):
            if averaged and step == 2:
                zpala.Gossip(model, optimizer, peers=hosts).close()
            optimizer.zero_grad()
            model(images).square().sum().backward()
            optimizer.step()
        weights.append(model.weight.detach())
    torch.testing.assert_close(*weights)


@pytest.mark.parametrize("equal", [True, False])
def test_processes_with_equal_seeds_and_data_are_a_warning(
    tmp_path: Path, equal: bool, caplog: pytest.LogCaptureFixture
) -> None:
    hosts = write_hosts(tmp_path, 2)
    both = threading.Barrier(2, timeout=LIMIT_S)

    def train(rank: int) -> None:
        random = torch.Generator().manual_seed(0 if equal else rank)
        model = nn.Linear(8, 4)
        optimizer = torch.optim.Adam(model.parameters())
        with zpala.Gossip(model, optimizer, peers=hosts, name=f"n{rank}") as gossip:
            while not gossip.distance and gossip.steps < 200 and "exactly the same" not in caplog.text:
                optimizer.zero_grad()
                model(torch.randn(4, 8, generator=random)).square().mean().backward()
                optimizer.step()
                gossip.step()
                time.sleep(0.05)  # long enough to average twice: the second time, the models are always equal
            both.wait()

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(train, range(2)))
    assert ("computes exactly the same as this process" in caplog.text) is equal


PROGRAM = """
import logging, time, torch, zpala

logging.basicConfig(level=logging.INFO)
rank = zpala.rank("hosts.txt")
model = torch.nn.Linear(2, 1)
time.sleep(0.5 * rank)  # the other one has taken its port over
gossip = zpala.Gossip(model, peers="hosts.txt")
assert gossip.rank == rank == zpala.rank("hosts.txt")
print("rank", rank, flush=True)
while gossip.steps < 100 or gossip.peers:
    gossip.step()
    time.sleep(0.01)
    if rank == 0 and gossip.steps == 100:
        raise RuntimeError("fails")
"""


@pytest.mark.slow
def test_ranks_before_the_model_differ_and_a_program_without_close_leaves_in_order(processes: Processes) -> None:
    (processes.folder / "hosts.txt").write_text(
        "".join(f"127.0.0.1:{port}\n" for port in free_ports(2)), encoding="utf-8"
    )
    pair = [processes("-c", PROGRAM, command=ZPALA[:1]) for _ in range(2)]
    assert sorted(process.end() for process in pair) == [0, 1], "\n".join(process.text for process in pair)
    assert {process.wait_for(r"^rank (\d)")[1] for process in pair} == {"0", "1"}
    assert any(re.search(r"127.0.0.1:\d+ has (finished|left the run)", process.text) for process in pair)


def test_the_port_of_a_lost_object_is_free_and_a_second_object_names_the_first(tmp_path: Path) -> None:
    hosts = write_hosts(tmp_path, 1)
    gossip = zpala.Gossip(nn.Linear(2, 1), peers=hosts)
    with pytest.raises(NetworkError, match="has an open Gossip object"):
        zpala.Gossip(nn.Linear(2, 1), peers=hosts)
    del gossip
    zpala.Gossip(nn.Linear(2, 1), peers=hosts).close()


def test_steps_of_several_threads_add_a_difference_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    hosts = write_hosts(tmp_path, 1)
    alone = threading.Lock()

    def sync(progress: object, hold_back: bool) -> None:
        assert alone.acquire(blocking=False)
        time.sleep(0.01)
        alone.release()

    with zpala.Gossip(nn.Linear(2, 1), peers=hosts) as gossip, ThreadPoolExecutor(3) as pool:
        monkeypatch.setattr(gossip._connection, "sync", sync)
        for step in [pool.submit(gossip.step) for _ in range(6)]:
            step.result()


@pytest.mark.filterwarnings("ignore:.*fork")
def test_neither_the_port_nor_memory_stays_in_use_after_the_block(tmp_path: Path) -> None:
    """A worker of a DataLoader continues."""
    hosts = write_hosts(tmp_path, 1)
    context = multiprocessing.get_context("fork")
    running = context.Event()

    def work() -> None:
        running.set()
        time.sleep(1000)

    worker = context.Process(target=work)
    model = nn.Linear(2, 1)
    try:
        for _ in range(2):
            with (
                torch.device("meta"),
                zpala.Gossip(model, peers=hosts) as gossip,
            ):  # a default that fits no buffer of the network
                gossip.step()
                copy_of_model = weakref.ref(gossip._connection._buffers._buffers[0])
                if worker.pid is None:
                    worker.start()
                    assert running.wait(LIMIT_S)
            assert copy_of_model() is None
            with pytest.raises(RuntimeError, match="is closed"):
                gossip.__enter__()
            with pytest.raises(RuntimeError, match="was called after close"):
                gossip.step()
    finally:
        worker.kill()
        worker.join()


class Tied(nn.Module):
    """A shared parameter, one that freezes after the start, and one that learns."""

    def __init__(self) -> None:
        super().__init__()
        self.encoder, self.decoder = nn.Linear(4, 4), nn.Linear(4, 4)
        self.decoder.weight = self.encoder.weight


def test_no_process_waits_for_a_paused_one_and_a_late_one_copies_everything(tmp_path: Path) -> None:
    """Process 0 pauses while process 1 trains. Then process 2 is added to the file, and copies model and momentum."""
    hosts = tmp_path / "hosts.txt"
    lines = [f"n{i} 127.0.0.1:{port}\n" for i, port in enumerate(free_ports(3))]
    hosts.write_text("".join(lines[:2]), encoding="utf-8")
    trained, joined = threading.Event(), threading.Event()

    def train(rank: int) -> tuple[Tied, torch.Tensor, int]:
        model = Tied()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
        if rank == 2:
            assert trained.wait(LIMIT_S)
            hosts.write_text("".join(lines), encoding="utf-8")
        with zpala.Gossip(model, optimizer, peers=hosts, name=f"n{rank}", wait_for=2) as gossip:
            model.decoder.bias.requires_grad_(False)
            if rank == 2:
                joined.set()
            began = time.monotonic()
            for step in itertools.count():
                if joined.wait(0.01):
                    break
                if rank == 0 and step == 20:
                    assert trained.wait(LIMIT_S)
                x = torch.randn(16, 4)
                optimizer.zero_grad()
                (model.decoder(model.encoder(x)) - x).square().mean().backward()
                optimizer.step()
                gossip.step()
                if (
                    rank == 1 and step > 60 and time.monotonic() > began + 1.0
                ):  # by now it knows that process 0 has trained
                    trained.set()
            return (
                model,
                optimizer.state[model.encoder.weight]["momentum_buffer"],
                gossip._connection.staleness_limit.waits,
            )

    with ThreadPoolExecutor(3) as pool:
        (first, _, _), (second, _, waits), (late, momentum, _) = pool.map(train, range(3))
    assert waits == 0
    assert late.decoder.weight is late.encoder.weight
    assert momentum.any()
    for model in (first, second):
        torch.testing.assert_close(late.decoder.bias, model.decoder.bias, atol=0, rtol=0)
