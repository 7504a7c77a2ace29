"""Tests that need the device "sim". `test_torch_device` runs them in a process of their own."""

from __future__ import annotations

import contextlib
import ctypes
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from accelerate.state import AcceleratorState, GradientState, PartialState
from torch import nn
from torch.multiprocessing.reductions import StorageWeakRef

from nodes.frameworks.group import LocalGroup
from nodes.frameworks.messages import SizeLimit
from nodes.frameworks.settings import load_script_config
from nodes.frameworks.state import Generators, decode, encode
from nodes.frameworks.state.variables import fingerprint
from nodes.frameworks.torch import devices, internals, transfers
from nodes.frameworks.torch.arrays import TorchArrays
from nodes.frameworks.torch.state.conversion import TORCH
from paramserver.torch import prepare
from tests.harness.script_threads import Threads
from tests.harness.scripts import SavingGroup, new_script
from tests.harness.sim_device import COUNTS
from tests.integration.frameworks.device_patterns import (
    PATTERNS,
    execute,
    libraries_on_the_workers_device,
)

pytestmark = pytest.mark.usefixtures("several_runs")
either_is_oldest = pytest.mark.parametrize(("older", "younger"), [("cpu", "sim"), ("sim", "cpu")])
assert_close = partial(torch.testing.assert_close, rtol=1e-3, atol=1e-4, equal_nan=True)


@pytest.fixture(autouse=True)
def _in_empty_directory(tmp_path: Path) -> Iterator[None]:
    torch.set_num_threads(1)
    with contextlib.chdir(tmp_path):
        yield


class UnlikeThreads(Threads):
    """Workers that each keep what PyTorch and accelerate have once in a process."""

    def wait(self, condition: Callable[[], object]) -> None:
        tables = [one._shared_state for one in (AcceleratorState, GradientState, PartialState)]
        tables.append(vars(devices._model))
        saved = [dict(table) for table in tables]
        with Generators(TORCH).seeded(0):
            super().wait(condition)
            for table, own in zip(tables, saved, strict=True):
                table.clear()
                table.update(own)

    def results(self, script: Callable[[str], Any], older: str, younger: str) -> list[Any]:
        """Call ``script`` on ``older`` in the first worker, and ``younger`` in the others."""
        workers = self.run(lambda name: script(older if name == "a" else younger))
        return [worker.result() for worker in workers.values()]


def test_a_copy_to_pinned_memory_arrives_when_it_is_awaited() -> None:
    pinned = torch.ones(3, device="sim").to("cpu", non_blocking=True)
    assert pinned.isnan().all()
    torch.accelerator.current_stream().record_event().synchronize()
    assert pinned.tolist() == [1, 1, 1]
    pinned.to("sim", non_blocking=True)
    pinned.zero_()
    with pytest.raises(RuntimeError, match="overwritten"):
        torch.accelerator.synchronize()


@either_is_oldest
@pytest.mark.parametrize("name", PATTERNS)
def test_a_script_is_joined_and_resumed(
    name: str, older: str, younger: str, tmp_path: Path
) -> None:
    group = SavingGroup(tmp_path)
    with new_script(group):
        expected = execute(name, older)
    threads = UnlikeThreads(tmp_path, b=("prepare", 1), c=("step", 2))
    found = threads.results(partial(execute, name), older, younger)
    with new_script(SavingGroup(start=group.saved[-1])):
        found.append(execute(name, younger))
    assert_close(found, [expected] * 4)


@either_is_oldest
def test_local_steps(older: str, younger: str, tmp_path: Path) -> None:
    def train(*places: str) -> list[Any]:
        threads = UnlikeThreads(tmp_path, b=("prepare", 1), c=("epoch_start", 2))
        for worker in threads.workers.values():
            worker.settings = load_script_config(["train.local_steps=2"], {})
        return threads.results(partial(execute, "outputs_and_validation"), *places)

    assert_close(train(older, younger), train("cpu", "cpu"))


@pytest.mark.filterwarnings("ignore::UserWarning", "ignore::FutureWarning")
@pytest.mark.parametrize(
    "name", ["accelerate:accumulate", "lightning:logging", "transformers:early_stopping"]
)
def test_an_adapter(name: str, tmp_path: Path) -> None:
    """Joining a CPU is the harder direction. A long test in `test_torch_device` has both."""
    with libraries_on_the_workers_device():
        with new_script():
            expected = execute(name, "cpu")
        threads = UnlikeThreads(tmp_path, b=("step", 1))
        found = threads.results(partial(execute, name), "cpu", "sim")
    assert_close(found, [expected] * 2)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_gradient_crosses_to_the_host_once_each_way(dtype: Any, tmp_path: Path) -> None:
    def script(device: str) -> Any:
        weights = [torch.ones(4096, dtype=dtype, device=device).requires_grad_() for _ in range(20)]
        run = prepare(*weights, microbatches=2)
        for batch in run.steps([torch.arange(4.0)] * 4):
            before = COUNTS.copy()
            for x in batch:
                loss = sum(i * one.float().sum() for i, one in enumerate(weights)) * x.mean()
                run.backward(loss)
            used = COUNTS - before
        assert [one.grad.unique().item() for one in weights] == [6 * i for i in range(20)]
        return used

    used, _ = UnlikeThreads(tmp_path, b=("prepare", 1)).results(script, "sim", "cpu")
    for direction in ("uploaded bytes", "downloaded bytes"):
        assert 20 * 4096 * dtype.itemsize <= used[direction] < 21 * 4096 * dtype.itemsize
    assert used["waits"] < 10


def test_local_steps_download_only_compressed_bytes_and_add_no_wait(tmp_path: Path) -> None:
    """As a synchronous step does, a step waits to read its batch, its loss and its gradient's norm."""
    weights = 256 * 256

    def script(device: str) -> Any:
        torch.manual_seed(0)
        model = torch.nn.Sequential(torch.nn.Linear(256, 256), torch.nn.BatchNorm1d(256)).to(device)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        run = prepare(model, optimizer)
        for batch in run.steps([torch.randn(32, 256).to(device)] * 12):
            if run.step == 4:
                before = COUNTS.copy()
            if run.step == 8:
                used = COUNTS - before
            optimizer.zero_grad()
            for x in batch:
                run.backward(model(x).exp().mean())
            optimizer.step()
        return used

    threads = UnlikeThreads(tmp_path, b=("prepare", 1))
    threads.take_local_steps("train.local_steps=4")
    for worker in threads.workers.values():
        worker.spans_hosts = True
    used, _ = threads.results(script, "sim", "cpu")
    batches = 4 * 4 * 4096  # the samples with which the workers compare them
    assert weights / 2 < used["downloaded bytes"] < 4 * weights / 5 + batches
    assert used["uploaded bytes"] < 4 * weights / 3
    assert used["waits"] == 4 * 3


def test_a_base_that_does_not_fit_on_the_device_stays_on_the_host(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    read = TorchArrays.read

    def fail_on_the_device(arrays: TorchArrays, *arguments: Any) -> Any:
        values = read(arrays, *arguments)
        if not values.is_cpu:
            raise torch.OutOfMemoryError("sim")
        return values

    def train(*places: str) -> list[Any]:
        threads = UnlikeThreads(tmp_path, b=("prepare", 1))
        threads.take_local_steps("train.local_steps=2")
        return threads.results(partial(execute, "outputs_and_validation"), *places)

    monkeypatch.setattr(TorchArrays, "read", fail_on_the_device)
    assert_close(train("sim", "cpu"), train("cpu", "cpu"))
    assert "keeps that copy on the host" in caplog.text


def test_a_large_gradient_passes_through_little_pinned_memory(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    empty_like = torch.empty_like
    blocks = []

    def allocate(tensor: Any, **options: Any) -> Any:
        block = empty_like(tensor, **options)
        if options.get("pin_memory"):
            blocks.append((StorageWeakRef(block.untyped_storage()), block.nbytes))
            assert sum(size for storage, size in blocks if not storage.expired()) <= 100
        return block

    monkeypatch.setattr(torch, "empty_like", allocate)
    monkeypatch.setattr(transfers, "MAX_PINNED_BYTES", 100)
    monkeypatch.setattr(transfers, "SLICE_SIZE", 16)
    sizes = (250, 30, 30, 30, 1)
    host = transfers.HostTransfers()
    arrived: list[Any] = []
    for size in sizes:
        host.download(
            torch.arange(size).bfloat16().to("sim"), lambda one: arrived.append(one.copy())
        )
    host.finish()
    returned = [host.upload(array, torch.device("sim")) for array in arrived]
    assert [one.tolist() for one in returned] == [[*range(size)] for size in sizes]
    assert len(blocks) > 20


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_partial_sums_cross_to_the_host_only_after_a_lack_of_memory(dtype: Any) -> None:
    data = list(torch.randn(32, 2, 1024).to("sim", dtype))

    def train(*, has_run_out: bool) -> tuple[list[float], list[int]]:
        """Return the last gradient, and how many whole ones have crossed each way in its step."""
        weight = torch.ones(1024, dtype=dtype, device="sim", requires_grad=True)
        group = LocalGroup()
        with new_script(group):
            run = prepare(weight, microbatches=16)
            if has_run_out:
                group.memory.found = [SizeLimit(group.name, run._script.kind, None, 0)]
            for batch in run.steps(data, accumulate=16):
                weight.grad = None
                before = COUNTS.copy()
                for x in batch:
                    run.backward((weight * x).mean())
                used = COUNTS - before
        return weight.grad.tolist(), [used[f"{way}loaded bytes"] // 4096 for way in ("down", "up")]

    gradient, crossed = train(has_run_out=False)
    assert crossed == [0, 0]
    assert train(has_run_out=True) == (gradient, [7, 7])


@pytest.mark.parametrize("losses", [1, 2])
def test_the_next_forward_pass_may_overwrite_a_graphs_output(
    losses: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(internals, "may_use_cuda_graphs", lambda: True)
    monkeypatch.setattr(internals, "shares_memory", lambda _: False)  # which causes a copy too

    def script(device: str) -> list[float]:
        outputs: list[Any] = []
        weight = torch.ones(3, device=device, requires_grad=True)

        def note_output(_: Any) -> None:
            if is_first:  # a later gradient is added to this one
                outputs.append(StorageWeakRef(weight.grad.untyped_storage()))

        def forward(x: Any) -> Any:
            """Overwrite the earlier gradients, to which a CUDA graph also has only weak references."""
            for output in outputs:
                if storage := torch.UntypedStorage._new_with_weak_ptr(output.cdata):
                    ctypes.memset(storage.data_ptr(), 255, storage.nbytes())
            return (weight * x.mean()).sum()

        weight.register_post_accumulate_grad_hook(note_output)
        run = prepare(weight, microbatches=2, max_microbatch_size=2)
        for batch in run.steps([torch.arange(8.0)] * 3):
            weight.grad = None
            for x in batch:
                for number in range(losses):
                    is_first = number == 0
                    run.backward(forward(x))
        return list(weight.grad.tolist())

    found = UnlikeThreads(tmp_path, b=("prepare", 1)).results(script, "sim", "sim")
    assert found == [[3.5 * losses] * 3] * 2


def test_the_loss_is_on_the_cpu_because_the_default_device_may_lack_float64() -> None:
    with training_on("sim") as run:
        for batch in run.steps([torch.ones(1)]):
            list(batch)
        with torch.device("sim"):
            assert batch.loss.is_cpu


@contextlib.contextmanager
def training_on(device: str) -> Iterator[Any]:
    with new_script():
        run = prepare(nn.Linear(1, 1).to(device))
        yield run


@pytest.mark.parametrize("device", ["cpu", "sim:1"])
def test_values_follow_the_model_and_keep_their_hash(device: str) -> None:
    with training_on("sim:0"):
        value = [torch.ones(2, device="sim:0"), torch.ones(2), torch.device("sim")]
        data = encode(value, TORCH)
        expected = fingerprint(value, TORCH)
    with training_on(device):
        found = decode(data, TORCH)
        assert fingerprint(found, TORCH) == expected
    assert [*map(str, (found[0].device, found[1].device, found[2]))] == [device, "cpu", device]


def test_the_generator_of_a_second_card_is_seeded_and_restored() -> None:
    draw = partial(torch.rand, 3, device="sim:1")
    inside = []
    after = []
    with training_on("sim:1"):
        for _ in range(2):
            with Generators(TORCH).seeded(1):
                inside.append(draw().tolist())
            after.append(draw().tolist())
    assert inside[0] == inside[1]
    assert after[0] != after[1]


class Generator(torch.Generator):
    """A generator of "sim". Like CUDA's, its state is a seed and an offset."""

    device = torch.device("sim")

    def get_state(self) -> Any:
        return torch.tensor([self.initial_seed(), 0]).view(torch.uint8)

    def set_state(self, state: Any) -> Any:
        assert state.is_cpu
        seed, _ = state.view(torch.int64).tolist()
        return self.manual_seed(seed)


@either_is_oldest
def test_dropout_and_a_devices_own_generator(older: str, younger: str, tmp_path: Path) -> None:
    def script(device: str) -> Any:
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(3, 8), nn.Dropout()).to(device)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        generator = Generator() if device == "sim" else torch.Generator()
        run = prepare(model, optimizer, generator)
        for batch in run.steps([torch.randn(8, 3)] * 5):
            optimizer.zero_grad()
            for x in batch:
                noisy = x + torch.rand(x.shape, generator=generator)
                run.backward(model(noisy.to(device)).square().mean())
            optimizer.step()
        return model.cpu().state_dict()

    threads = UnlikeThreads(tmp_path, b=("prepare", 1), c=("step", 2))
    found = threads.results(script, older, younger)
    assert_close(found, [found[0]] * 3)
