"""PyTorch's tensors keep their dtypes and bits in a versioned table."""

from __future__ import annotations

import pytest

from tests.harness.versions import bits_of, every_dtype
from tests.unit.paramserver.client.test_packing import round_trip


def test_tensors_keep_their_bits() -> None:
    torch = pytest.importorskip("torch")
    state = every_dtype(0)
    tensors = {name: torch.from_numpy(one) for name, one in state.items() if name != "bfloat16"}
    bfloat16 = torch.from_numpy(state["bfloat16"].view("int16")).view(torch.bfloat16)
    tensors["bfloat16"] = torch.nn.Parameter(bfloat16)
    assert bits_of(round_trip(tensors)) == bits_of(state)
