"""What a state leaves out changes no result, and what could not be restored is found at the start."""

# ruff: noqa: E402
from __future__ import annotations

import itertools
import random
import tracemalloc
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

torch = pytest.importorskip("torch")

import paramserver.torch
from nodes.frameworks.loop import rounds
from nodes.frameworks.settings import load_script_config
from nodes.frameworks.state import OpenState
from nodes.frameworks.state.framework import PIECE_BYTES
from nodes.frameworks.state.restorable import require_restorable
from nodes.frameworks.torch.backend import TorchBackend
from nodes.frameworks.torch.scalers import GradScalers
from nodes.frameworks.torch.state import spent_gradients
from nodes.frameworks.torch.state.conversion import TORCH
from nodes.frameworks.torch.state.tensors import sums_of
from paramserver.errors import UserError
from tests.harness.script_threads import Threads
from tests.harness.scripts import script_with
from tests.integration.frameworks.test_torch_state import registered, transfer

nn = torch.nn
BATCHES = [torch.linspace(-1, 1, 800).view(4, 200)] * 8


def train(before_step: Any, frozen: bool = False) -> Any:
    torch.manual_seed(0)
    model = nn.Linear(200, 200)
    model.weight.requires_grad_(not frozen)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    run = paramserver.torch.prepare(model, optimizer, microbatches=2)
    for batch in run.steps(BATCHES):
        before_step(model, optimizer, run.step)
        for x in batch:
            run.backward(model(x).square().mean())
        optimizer.step()
    return model.weight.detach()


def read_and_clear(model: Any, optimizer: Any, step: int) -> None:
    if step:
        optimizer.param_groups[0]["lr"] = model.weight.grad.cpu().norm().item()
    optimizer.zero_grad()


def compile_and_clear(model: Any, optimizer: Any, step: int) -> None:
    if step in (1, 5):
        torch.compiler.reset()
        torch.compile(lambda x: model(x) + 1, backend="eager")(BATCHES[0])
    optimizer.zero_grad()


SPENDING = {
    "clears": lambda model, optimizer, step: optimizer.zero_grad(),
    "zeroes": lambda model, optimizer, step: optimizer.zero_grad(set_to_none=False),
    "moves": lambda model, optimizer, step: model.to("cpu").zero_grad(set_to_none=False),
    "compiles": compile_and_clear,
}
REUSING = {
    "never clears": lambda *_: None,
    "accumulates": lambda model, optimizer, step: step % 2 or optimizer.zero_grad(),
    "reads": read_and_clear,
}


@pytest.mark.parametrize("name", SPENDING | REUSING)
def test_a_state_has_only_the_gradients_that_the_script_needs(name: str, tmp_path: Path) -> None:
    before_step = (SPENDING | REUSING)[name]
    workers = Threads(tmp_path, b=("step", 5)).run(lambda _: train(before_step))
    with script_with():
        expected = train(before_step)
    assert all(torch.equal(one.result(), expected) for one in workers.values())
    assert (tmp_path / "b").stat().st_size // expected.nbytes == 1 + (name in REUSING)


def test_the_use_of_a_gradient_that_was_left_out_is_an_error(tmp_path: Path) -> None:
    def before_step(model: Any, optimizer: Any, step: int) -> None:
        read_and_clear(model, optimizer, step >= 5)

    workers = Threads(tmp_path, b=("step", 5), c=("step", 6)).run(lambda _: train(before_step))
    with pytest.raises(UserError, match="gradient of an earlier step"):
        workers["b"].result()
    assert torch.equal(workers["a"].result(), workers["c"].result())


def test_a_mark_lacks_the_base_and_still_leads_back_to_it(tmp_path: Path) -> None:
    def build() -> Any:
        torch.manual_seed(0)
        model = nn.Linear(200, 200).requires_grad_(False)
        model.register_buffer("table", torch.randn(200, 200))
        return model

    models = [build(), build()]
    source, newcomer = (registered({"model": model}) for model in models)
    mark, _ = source.pack_small(1 << 20, with_objects=True)
    assert len(mark) < 2000
    models[0].table.data[5, 7] += 1
    assert source.originals(source.checksums()) == {"dict.model.weight", "dict.model.bias"}
    source.save(tmp_path / "state", None)
    newcomer.load(OpenState(tmp_path / "state", TORCH), final=False)
    assert torch.equal(models[1].table, models[0].table)
    newcomer.load_values(mark)
    assert torch.equal(models[1].table, build().table)


def test_a_preview_and_a_state_are_hardly_larger_than_the_adapter(tmp_path: Path) -> None:
    model = nn.Sequential(nn.Linear(200, 6000).requires_grad_(False), nn.Linear(6000, 8))
    optimizer = torch.optim.AdamW(model[1].parameters())
    state = registered(model, optimizer)
    model(BATCHES[0]).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    state.save(tmp_path / "preview", None, light=True)
    state.save(tmp_path / "state", None)
    assert sum(one.stat().st_size for one in tmp_path.iterdir()) < 1.2 * 3 * model[1].weight.nbytes


def test_the_sums_that_an_accelerator_computes_see_small_changes() -> None:
    base = torch.randn(128, 128, dtype=torch.float64)
    variants = [base, -base, base.T, base.flip(0), base.clone(), base.clone()]
    variants[-1].view(torch.int64)[3, 3] ^= 1
    variants[-2].view(torch.int64)[-1, -1] ^= 1
    assert len({TORCH.checksum(sums_of(one)) for one in variants}) == len(variants)
    unaligned = base.view(torch.uint8).view(-1)[1:]
    assert torch.equal(sums_of(unaligned), sums_of(unaligned.clone()))


def test_diloco_averages_a_base_of_which_it_has_no_copy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def script(name: str) -> Any:
        def before_step(model: Any, optimizer: Any, step: int) -> None:
            if step == 3:
                model.weight.data.fill_(name == "a")

        return train(before_step, frozen=True)

    monkeypatch.setattr(rounds, "MAX_COPIED_BYTES", 0)
    # Within a round, one thread steps while the other's run, which lacks that optimizer, is in a step.
    monkeypatch.setattr(TorchBackend, "check_optimizer", lambda *_: None)
    threads = Threads(tmp_path, b=("prepare", 1))
    for worker in threads.workers.values():
        worker.settings = load_script_config(["mode=diloco", "train.local_steps=2"], {})
    assert all((one.result() == 0.5).all() for one in threads.run(script).values())


def test_large_tensors_are_loaded_in_pieces(tmp_path: Path) -> None:
    values = torch.arange(PIECE_BYTES + 2, dtype=torch.int32).view(2, -1)
    loaded = {"in place": torch.empty_like(values.T.contiguous()).T}
    tracemalloc.start()
    try:
        transfer(registered({"in place": values, "new": values.T}), registered(loaded), tmp_path)
        assert tracemalloc.get_traced_memory()[1] < 3 * PIECE_BYTES
    finally:
        tracemalloc.stop()
    assert torch.equal(loaded["in place"], values)
    assert torch.equal(loaded["new"], values.T)


class Forgetful(torch.optim.SGD):
    def load_state_dict(self, state: Any) -> None:
        self.param_groups[0]["lr"] = 0
        if state["state"]:
            raise NotImplementedError


@pytest.mark.parametrize(
    "message", ["NotImplementedError", "has not created it", "has no state_dict"]
)
def test_a_sole_worker_finds_state_that_could_not_be_restored(message: str) -> None:
    class Local:
        pass

    def loop() -> None:
        for _ in run.steps(3):
            for x in run.split(BATCHES[0]):
                run.backward(model(x).mean())
            optimizer.state[model.bias]["extra"] = extra.get(message)

    extra = {"has not created it": Local(), "has no state_dict": iter([])}
    model = nn.Linear(200, 1)
    optimizer = Forgetful(model.parameters(), 0.1)
    with script_with():
        run = paramserver.torch.prepare(model, optimizer)
        with pytest.raises(UserError, match=f"could not be restored.*{message}"):
            loop()
    assert run.step == 1
    assert optimizer.param_groups[0]["lr"] == 0.1


def test_a_table_of_sines_beside_a_frozen_layer_may_round_differently(tmp_path: Path) -> None:
    def build(error: float) -> Any:
        torch.manual_seed(0)
        model = nn.Sequential(nn.Embedding(9, 9).requires_grad_(False), nn.Identity())
        model[1].register_buffer("positions", torch.arange(9000).sin() + error)
        return model

    models = [build(0), build(1e-7)]
    transfer(registered(models[0]), registered(models[1]), tmp_path)
    assert torch.equal(models[0][1].positions, models[1][1].positions)


class Replaying:
    def __init__(self, source: Any, draw: Any) -> None:
        self.parts = SimpleNamespace(source=source, resumes=0)
        self.draw = draw

    def state_dict(self) -> Any:
        return {}

    def load_state_dict(self, state: Any) -> None:
        self.parts.resumes += 1
        self.draw(self.parts.source)


@pytest.mark.parametrize(
    ("new", "draw"),
    [
        (itertools.count, next),
        (lambda: random.Random(0), random.Random.random),
        (torch.Generator, lambda one: torch.rand((), generator=one)),
    ],
)
def test_the_trial_load_leaves_no_trace(new: Any, draw: Any) -> None:
    value = Replaying(new(), draw)
    require_restorable(value, TORCH)
    assert value.parts.resumes == 0
    assert draw(value.parts.source) == draw(new())


def test_a_late_first_use_of_a_gradient_is_followed_by_one_checkpoint(tmp_path: Path) -> None:
    def before_step(model: Any, optimizer: Any, step: int) -> None:
        if boundary.call_args.kwargs["checkpoint"]:
            saved.append(step)
        read_and_clear(model, optimizer, step >= 5)

    saved: list[int] = []
    threads = Threads(tmp_path)
    with mock.patch.object(threads.workers["a"], "boundary") as boundary:
        threads.run(lambda _: train(before_step))["a"].result()
    assert saved == [6]


def test_a_missing_gradient_may_be_rescaled_and_never_passes_for_zeros() -> None:
    parameter = nn.Parameter(torch.ones(2))
    spent_gradients.restore_gradient(parameter, "spent")
    spent_gradients.watch_gradients(torch.optim.SGD([parameter]), in_steps=True)
    scalers = GradScalers([], mock.Mock())
    scalers.parameters = [parameter]
    scalers.multiply_gradients(0.5)
    assert torch.as_tensor(parameter.grad, dtype=torch.float64).isnan().all()
