"""The shards' Adam matches PyTorch's if parameters lack a gradient in some steps."""

from __future__ import annotations

from random import Random
from typing import Any

import numpy as np
import pytest

from paramserver import Optimizer, connect_sync
from tests.harness.partial_updates import ONES, some_gradients
from tests.harness.shard_thread import shard_thread


@pytest.mark.parametrize("name", ["adam", "adamw"])
@pytest.mark.parametrize("clip_norm", [None, 20.0], ids=["asynchronous", "clipped steps"])
def test_adam_matches_pytorch(name: Any, clip_norm: float | None, seed: int) -> None:
    torch = pytest.importorskip("torch", reason="NO PYTORCH: partial pushes were not compared")
    random = Random(seed)
    parameters = {key: torch.nn.Parameter(torch.tensor(array)) for key, array in ONES.items()}
    kind = torch.optim.Adam if name == "adam" else torch.optim.AdamW
    # With the default epsilon, a first gradient that is almost 0 would amplify rounding errors.
    theirs = kind(parameters.values(), lr=0.01, weight_decay=0.1, eps=1e-4)
    ours = Optimizer(
        name=name, learning_rate=0.01, weight_decay=0.1, epsilon=1e-4, clip_norm=clip_norm
    )
    with shard_thread() as peer, connect_sync(peer.address, timeout=30) as client:
        microbatches = None if clip_norm is None else 1
        table = client.create_table(
            "t", parameters, optimizer=ours, microbatches=microbatches, min_slice_bytes=4096
        )
        for step in range(60):
            theirs.zero_grad()
            for key, array in some_gradients(random, ONES).items():
                parameters[key].grad = torch.tensor(array)
            gradient = {key: parameter.grad for key, parameter in parameters.items()}
            if clip_norm is None:
                table.push(gradient)
            else:
                table.push_microbatch(gradient, step=step, microbatch=0)
                torch.nn.utils.clip_grad_norm_(parameters.values(), clip_norm)
            theirs.step()
        for key, array in table.pull().items():
            np.testing.assert_allclose(array, parameters[key].detach().numpy(), rtol=0, atol=2e-5)
