"""Recording operations and replaying them."""

import gc

import numpy as np
import pytest

from paramserver_kernels.device.device import source
from paramserver_kernels.engine.epilogue import Epilogue
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.engine.operation import Operation, WorkGroup
from paramserver_kernels.errors import KernelError
from paramserver_kernels.opencl import operations
from paramserver_kernels.opencl.engine import OpenCLEngine
from paramserver_kernels.ops import reductions, vectors
from paramserver_kernels.reference import matmul_conv as reference
from tests.device.arrays import get, normal, put


def test_replay_matches_direct_execution_on_new_data(engine: Engine) -> None:
    a = put(engine, normal(1, 37, 65))
    b = put(engine, normal(2, 65, 19))
    bias = normal(3, 19)
    offsets = put(engine, bias)
    out = engine.empty((37, 19))
    sums = engine.empty((19,))
    workspace = reductions.workspace(engine, 19)
    vectors.fill(engine, out, 7.0)
    with engine.recording() as replay:
        engine.matmul(a, b, out, Epilogue(offsets, "relu"))
        reductions.column_sum(engine, out, sums)
        vectors.clip_norm(engine, sums, 0.5, workspace)
    assert (get(engine, out) == 7.0).all()  # recording runs nothing
    for seed in (1, 11, 12):
        left = normal(seed, 37, 65)
        right = normal(2, 65, 19)
        engine.upload(a, left)
        engine.wait()
        replay()
        once = get(engine, out), get(engine, sums)
        engine.matmul(a, b, out, Epilogue(offsets, "relu"))
        reductions.column_sum(engine, out, sums)
        vectors.clip_norm(engine, sums, 0.5, workspace)
        np.testing.assert_array_equal(once[0], get(engine, out))
        np.testing.assert_array_equal(once[1], get(engine, sums))
        expected = np.empty((37, 19), np.float32)
        reference.matmul(left, right, expected, Epilogue(bias, "relu"))
        np.testing.assert_allclose(once[0], expected, rtol=1e-4, atol=1e-4)


@pytest.mark.heavy
def test_replay_survives_later_larger_matmuls(engine: Engine) -> None:
    a = put(engine, normal(1, 40, 24))
    b = put(engine, normal(2, 40, 16))
    out = engine.empty((24, 16))
    with engine.recording() as replay:
        engine.matmul(a, b, out, layout="tn")
    replay()
    before = get(engine, out)
    for size in (100, 300, 700):
        large = put(engine, normal(size, size, size))
        engine.matmul(large, large, engine.empty((size, size)), layout="tn")
    engine.wait()
    gc.collect()
    vectors.fill(engine, out, 0.0)
    replay()
    np.testing.assert_array_equal(get(engine, out), before)


def test_launch_is_padded_to_whole_work_groups(opencl: OpenCLEngine) -> None:
    size = 877  # a prime
    whole = put(opencl, np.zeros(2 * size, np.float32))
    with opencl.recording() as replay:
        vectors.fill(opencl, whole.view(0, (size,)), 1.0)
    (launch,) = replay.launches
    if opencl.info.type != "cpu":
        assert (launch.grid, launch.group) == ((896,), (128,))
    replay()
    assert get(opencl, whole).tolist() == [1] * size + [0] * size


def test_kernels_of_one_source_know_their_own_work_groups(
    opencl: OpenCLEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    kernel = """
    GROUP_KERNEL void NAME(__global int *out, ulong out_off, ulong items, int per_thread) {
      if (get_global_id(0) < items) vstore3((int3)(GPU, GROUP_SIZE, GROUP_ITEMS), 0, out + out_off);
    }"""
    groups = {"narrow": WorkGroup(32, 1), "wide": WorkGroup(64, 16)}
    text = source("common.cl") + "".join(kernel.replace("NAME", name) for name in groups)
    monkeypatch.setattr(operations, "source", lambda *_: text)
    out = opencl.empty((3,), np.int32)
    for name, group in groups.items():
        opencl.run(Operation(name, "groups.cl", (), lambda _: None, group), (out,), items=1)
        expected = [0, 1, 1] if opencl.info.type == "cpu" else [1, *group]
        assert get(opencl, out).tolist() == expected


def test_unrecordable_operations_are_rejected(engine: Engine) -> None:
    a = engine.empty((4,))
    host = np.zeros(4, np.float32)
    with engine.recording():
        for operation in (
            lambda: engine.upload(a, host),
            lambda: engine.download(a, host),
            engine.wait,
            engine.recording().__enter__,
        ):
            with pytest.raises(KernelError, match="recorded|recording"):
                operation()
    engine.upload(a, host)
    engine.wait()
