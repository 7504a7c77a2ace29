"""A script's model file is a plain state dict, from which the table can be restored exactly."""

from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from nodes.frameworks.description import DataInfo, Description, TensorInfo
from nodes.frameworks.settings import ScriptConfig
from nodes.frameworks.step_counts import count_changes, set_skipped_steps, skipped_steps
from nodes.frameworks.task import ScriptTask, description_of
from paramserver.config.spec.table import Optimizer
from paramserver.errors import BadCheckpoint


def task(shape: tuple[int, ...] = (2, 3)) -> ScriptTask:
    tensors = (
        TensorInfo(names=("embedding", "head"), shape=shape),
        TensorInfo(names=("calls",), shape=(), dtype="int64", role="counter"),
        TensorInfo(names=("frozen",), shape=(1000,), role="constant", checksum="1"),
        TensorInfo(names=("bias",), shape=(3,), dtype="bfloat16"),
    )
    description = Description(
        framework="torch",
        tensors=tensors,
        optimizer=Optimizer(name="adam"),
        counts_steps=True,
        data=DataInfo(length=10, batch_size=4),
        epochs=1,
    )
    return ScriptTask(description, ScriptConfig())


def test_round_trip(tmp_path: Path) -> None:
    script, path = task(), tmp_path / "model.safetensors"
    spec = script.spec("run", 2, None)
    assert (spec.table.size, spec.table.state) == (37, 5)
    assert description_of(spec).first_difference(script.description) is None
    weights = np.zeros(37, np.float32)
    weights[:6], weights[16:19], weights[32] = range(6), 0.1, 7
    set_skipped_steps(weights[33:], [0, 4])
    script.save(path, weights, {})
    saved = {name: array.tolist() for name, array in load_file(path).items()}
    matrix = [[0, 1, 2], [3, 4, 5]]
    assert saved == {"embedding": matrix, "head": matrix, "bias": [np.float32(0.1)] * 3, "calls": 7}
    assert script.load(path).tobytes() == weights.tobytes()
    with pytest.raises(BadCheckpoint, match=r"embedding has shape \[2, 3\]"):
        task((3, 2)).load(path)


def test_skipped_steps_stay_exact_under_the_shards_rounding(rng: np.random.Generator) -> None:
    counts, expected, examples = np.zeros(8, np.float32), np.zeros(4, int), np.float32(49)
    set_skipped_steps(counts, 0)
    for _ in range(2000):
        used = rng.random((3, 4)) < [0, 0.1, 0.5, 1]
        pushes = [count_changes(counts, used[i], last=i == 2) * -examples for i in range(3)]
        counts -= sum(pushes) * (1 / examples)
        expected += ~used.any(axis=0)
        assert skipped_steps(counts).tolist() == expected.tolist()
