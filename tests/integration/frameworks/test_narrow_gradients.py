"""A 16-bit gradient is the float32 sum times the step's factor, rounded once, whoever computes it."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import jax.numpy as jnp
import numpy as np
import pytest
import torch

import paramserver.jax
import paramserver.torch
from nodes.frameworks.torch.transfers import HostTransfers
from paramserver.shard import STORAGE_TYPES, all_finite, round_into, widen
from paramserver.shard.reducer.messages import FloatType
from tests.harness import script_threads
from tests.harness.script_threads import Threads
from tests.harness.scripts import new_script

ROWS = torch.randn(4, 500, generator=torch.Generator().manual_seed(0)).bfloat16().float()
ROWS[ROWS.abs() < 0.01] = 0  # so that float16 has them too
WEIGHTS = torch.tensor([1.0, 2, 8, 2])


def torch_gradients(examples: int, **options: Any) -> dict[str, list[float]]:
    parameters = {
        name: torch.zeros(500, dtype=getattr(torch, name), requires_grad=True)
        for name in STORAGE_TYPES
    }
    run = paramserver.torch.prepare(*parameters.values(), **options)
    for batch in run.steps([torch.arange(examples) * 4 // examples]):
        for ids in batch:
            weight = WEIGHTS[ids].sum()
            row = WEIGHTS[ids] @ ROWS[ids] / weight
            run.backward(sum(one.float() @ row for one in parameters.values()), weight=weight)
    return {name: one.grad.tolist() for name, one in parameters.items()}


def jax_gradients(examples: int, **options: Any) -> dict[str, list[float]]:
    run = paramserver.jax.prepare(w=[jnp.zeros(500, name) for name in STORAGE_TYPES], **options)
    for batch in run.steps([np.arange(examples) * 4 // examples]):
        for ids in batch:
            weights = WEIGHTS.numpy()[ids]
            row = weights @ ROWS.numpy()[ids] / weights.sum()
            grads = {name: jnp.asarray(row, name) for name in STORAGE_TYPES}
            run.accumulate(0.0, grads, weight=weights.sum())
        result = {name: one.tolist() for name, one in run.grads.items()}
    return result


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The type of each array that a worker of `Threads` has sent."""
    types = []
    send = script_threads._Collective.send

    def record(collective: Any, index: int, array: Any) -> None:
        types.append(array.dtype.name)
        send(collective, index, array)

    monkeypatch.setattr(script_threads._Collective, "send", record)
    return types


@pytest.mark.parametrize("gradients", [torch_gradients, jax_gradients])
def test_a_total_is_rounded_once(gradients: Any, sent: list[str], tmp_path: Path) -> None:
    exact = (WEIGHTS / 4 @ ROWS) * (4 / 13)
    expected = {name: exact.to(getattr(torch, name)).tolist() for name in STORAGE_TYPES}
    with new_script():
        assert gradients(4, microbatches=4) == expected
    ends = Threads(tmp_path, b=("prepare", 1)).run(lambda _: gradients(4, microbatches=4))
    assert [end.result() for end in ends.values()] == [expected] * 2
    assert sorted(sent) == sorted(["uint16", "float16", "float32"] * 4)


@pytest.mark.parametrize("gradients", [torch_gradients, jax_gradients])
@pytest.mark.parametrize(("microbatches", "bfloat16_as"), [(None, "uint16"), (2, "float32")])
def test_only_bfloat16_sums_are_rounded_and_not_if_microbatches_are_fixed(
    gradients: Any, microbatches: int | None, bfloat16_as: str, sent: list[str], tmp_path: Path
) -> None:
    threads = Threads(tmp_path, b=("prepare", 1))
    ends = threads.run(lambda _: gradients(32, microbatches=microbatches, max_microbatch_size=8))
    result = ends["b"].result()
    assert result["bfloat16"] == pytest.approx(result["float32"], abs=0.02)
    assert sorted(sent) == sorted([bfloat16_as, "float32", "float32"] * 2)


@pytest.mark.parametrize("name", ["bfloat16", "float16"])
def test_a_reducer_rounds_like_pytorch(name: FloatType) -> None:
    upper = np.arange(1 << 16, dtype=np.uint32) << 16
    lower = np.array([0, 1, 0x1000, 0x3000, 0x7FFF, 0x8000, 0x8001, 0xFFFF], np.uint32)
    values = np.add.outer(upper, lower).view(np.float32).ravel()
    ours = np.empty(values.size, STORAGE_TYPES[name])
    round_into(ours, values)
    expected = torch.from_numpy(values).to(getattr(torch, name)).float().numpy()
    np.testing.assert_array_equal(widen(ours), expected)
    np.testing.assert_array_equal(
        HostTransfers().upload(ours, torch.device("cpu")).float().numpy(), expected
    )
    assert all_finite(ours[np.isfinite(expected)])
    for is_wrong in (np.isnan, np.isposinf, np.isneginf):
        assert not all_finite(ours[np.isfinite(expected) | is_wrong(expected)])


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("microbatches", [1, 2])
def test_gradients_that_autograd_has_aliased_stay_apart(
    dtype: Any, microbatches: int, tmp_path: Path
) -> None:
    def script(_: str) -> None:
        pair = [torch.zeros(500, dtype=dtype, requires_grad=True) for _ in range(2)]
        run = paramserver.torch.prepare(*pair, microbatches=microbatches)
        for batch in run.steps([ROWS]):
            for rows in batch:
                both = pair[0].view(1, -1) + pair[1].view(1, -1)
                run.backward((rows * both).sum(1).mean(), weight=3 * len(rows))
        for one in pair:
            torch.testing.assert_close(one.grad.float(), ROWS.mean(0), rtol=0, atol=0.02)

    with new_script():
        script("alone")
    for end in Threads(tmp_path, b=("prepare", 1)).run(script).values():
        end.result()
