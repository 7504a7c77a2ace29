"""What a state leaves out changes no result, or stops the script with the remedy."""

# ruff: noqa: E402
from __future__ import annotations

import tracemalloc
from pathlib import Path
from typing import Any

import pytest

torch = pytest.importorskip("torch")

import paramserver.torch
from nodes.frameworks.settings import load_script_config
from nodes.frameworks.state import OpenState
from nodes.frameworks.state.framework import PIECE_BYTES
from nodes.frameworks.torch.backend import TorchBackend
from nodes.frameworks.torch.state.conversion import TORCH
from nodes.frameworks.torch.state.tensors import sums_of
from paramserver.errors import Diverged, UserError
from tests.harness.script_threads import Threads
from tests.harness.scripts import SavingGroup, new_script, script_with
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
    assert type(model.bias.grad) is torch.Tensor
    return model.weight.detach()


SPENDING = {
    "clears": lambda model, optimizer, step: optimizer.zero_grad(),
    "zeroes": lambda model, optimizer, step: optimizer.zero_grad(set_to_none=False),
    "moves": lambda model, optimizer, step: model.to("cpu").zero_grad(set_to_none=False),
}
REUSING = {
    "never clears": lambda *_: None,
    "accumulates": lambda model, optimizer, step: step % 2 or optimizer.zero_grad(),
}


@pytest.mark.parametrize("name", SPENDING | REUSING)
def test_a_state_has_only_the_gradients_that_the_script_needs(name: str, tmp_path: Path) -> None:
    before_step = (SPENDING | REUSING)[name]
    workers = Threads(tmp_path, b=("step", 5)).run(lambda _: train(before_step))
    with script_with():
        expected = train(before_step)
    assert all(torch.equal(one.result(), expected) for one in workers.values())
    assert (tmp_path / "b").stat().st_size // expected.nbytes == 1 + (name in REUSING)


@pytest.mark.parametrize("clears", ["never", "before a window", "in place after a window"])
def test_manual_accumulation_resumes_at_every_boundary(clears: str, tmp_path: Path) -> None:
    def script() -> Any:
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(200, 2), nn.Linear(2, 1))
        nn.init.zeros_(model[1].weight)  # as in LoRA, the first layer's first gradient is zero
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        run = paramserver.torch.prepare(model, optimizer, microbatches=2)
        for batch in run.steps(BATCHES):
            if clears == "before a window" and run.step % 2 == 0:
                optimizer.zero_grad()
            for x in batch:
                run.backward(model(x).square().mean())
            if run.step % 2:
                optimizer.step()
                if clears == "in place after a window":
                    optimizer.zero_grad(set_to_none=False)
        return model[0].weight.detach()

    group = SavingGroup(tmp_path)
    with new_script(group):
        expected = script()
    assert len(group.saved) >= len(BATCHES)
    for state in group.saved:
        with new_script(SavingGroup(start=state)):
            assert torch.equal(script(), expected)


def test_adding_to_a_gradient_that_was_left_out_is_an_error(tmp_path: Path) -> None:
    def before_step(model: Any, optimizer: Any, step: int) -> None:
        if step != 4:
            optimizer.zero_grad()

    workers = Threads(tmp_path, b=("step", 4), c=("step", 6)).run(lambda _: train(before_step))
    with pytest.raises(UserError, match=r"Linear.weight from an earlier step.*zero_grad"):
        workers["b"].result()
    assert torch.equal(workers["a"].result(), workers["c"].result())


def test_reading_a_gradient_that_was_left_out_is_explained(tmp_path: Path) -> None:
    def before_step(model: Any, optimizer: Any, step: int) -> None:
        if step:
            optimizer.param_groups[0]["lr"] = model.weight.grad.norm().item()
        optimizer.zero_grad()

    group = SavingGroup(tmp_path)
    with new_script(group):
        train(before_step)
    with (
        new_script(SavingGroup(start=group.saved[4])),
        pytest.raises(Diverged, match=r"run\.state"),
    ):
        train(before_step)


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


def test_local_steps_average_a_frozen_base_that_differs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def script(name: str) -> Any:
        def before_step(model: Any, optimizer: Any, step: int) -> None:
            if step == 3:
                model.weight.data.fill_(name == "a")

        return train(before_step, frozen=True)

    # One thread steps while the other's run, which lacks that optimizer, is in a step.
    monkeypatch.setattr(TorchBackend, "check_optimizer", lambda *_: None)
    threads = Threads(tmp_path, b=("prepare", 1))
    for worker in threads.workers.values():
        worker.settings = load_script_config(["train.local_steps=2"], {})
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


def test_a_table_of_sines_beside_a_frozen_layer_may_round_differently(tmp_path: Path) -> None:
    def build(error: float) -> Any:
        torch.manual_seed(0)
        model = nn.Sequential(nn.Embedding(9, 9).requires_grad_(False), nn.Identity())
        model[1].register_buffer("positions", torch.arange(9000).sin() + error)
        return model

    models = [build(0), build(1e-7)]
    transfer(registered(models[0]), registered(models[1]), tmp_path)
    assert torch.equal(models[0][1].positions, models[1][1].positions)
