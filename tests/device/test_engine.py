"""Operations are asynchronous: a step synchronizes once and allocates nothing after warm-up."""

import threading

import numpy as np
import pyopencl as cl
import pytest

from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.epilogue import Epilogue
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.engine.optimizer import OptimizerSpec
from paramserver_kernels.errors import DeviceError, KernelError
from paramserver_kernels.opencl.engine import OpenCLEngine
from paramserver_kernels.ops import losses, random, reductions, vectors
from tests.device.arrays import get, normal, put


class Step:
    """One training step of a small network, as a worker would enqueue it."""

    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        self.host_x = normal(1, 32, 20)
        self.host_labels = np.zeros(32, np.int32)
        self.host_stats = np.zeros(2, np.float32)
        self.x = engine.empty((32, 20))
        self.labels = engine.empty((32,), np.int32)
        self.first = put(engine, normal(2, 20, 30))
        self.second = put(engine, normal(3, 30, 10))
        self.bias = put(engine, normal(4, 30))
        self.hidden = engine.empty((32, 30))
        self.logits = engine.empty((32, 10))
        self.grad_output = engine.empty((32, 10))
        self.grad_hidden = engine.empty((32, 30))
        self.gradient = engine.empty((20 * 30 + 30 + 30 * 10,))
        self.stats = engine.empty((2,))
        self.flag = put(engine, np.ones(1, np.int32))
        self.rows = losses.workspace(engine, 32)
        self.sums = reductions.workspace(engine, 930)
        self.noise = engine.empty((32, 30))
        self.rng_state = put(engine, random.rng_state(1, 2, 3))
        self.optimizer = engine.optimizer(OptimizerSpec("momentum"))
        self.weights = put(engine, normal(5, 930))
        self.velocity = engine.empty((930,))
        self.moved = engine.empty((930,))

    def run(self) -> None:
        engine = self.engine
        gradient = self.gradient
        engine.upload(self.x, self.host_x)
        engine.upload(self.labels, self.host_labels)
        vectors.fill(engine, self.noise, 0.5)
        random.bernoulli(engine, self.noise, self.noise, self.rng_state, stream_id=16)
        engine.matmul(self.x, self.first, self.hidden, Epilogue(self.bias, "tanh"))
        engine.matmul(self.hidden, self.second, self.logits)
        losses.softmax_cross_entropy(
            engine, self.logits, self.labels, self.grad_output, self.stats, self.rows
        )
        losses.mean_squared_error(
            engine, self.hidden, self.noise, self.grad_hidden, self.stats, self.rows
        )
        last: Array = gradient.view(630, (30, 10))
        engine.matmul(self.hidden, self.grad_output, last, layout="tn")
        derived = Epilogue(derivative=("tanh", self.hidden))
        engine.matmul(self.grad_output, self.second, self.grad_hidden, derived, layout="nt")
        grad_bias = gradient.view(600, (30,))
        engine.matmul(
            self.x, self.grad_hidden, gradient.view(0, (20, 30)), layout="tn", column_sums=grad_bias
        )
        vectors.clip_value(engine, gradient, 0.1)
        vectors.clip_norm(engine, gradient, 0.5, self.sums)
        vectors.fill(engine, self.velocity, 0.0)
        self.optimizer(
            self.weights, self.moved, gradient, [self.velocity], scale=1 / 32, rate=0.1, step=1
        )
        vectors.difference(engine, self.weights, self.moved, self.moved, factor=32)
        engine.download(self.stats, self.host_stats)


def test_operations_do_not_block(opencl: OpenCLEngine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(opencl.device, "inline", None)  # the inline queue is synchronous
    step = Step(opencl)
    step.run()
    opencl.wait()
    before = opencl.waits
    gate = cl.UserEvent(opencl.device.context)
    cl.enqueue_barrier(opencl.device.queue, wait_for=[gate])
    # Nothing enqueued can run before the gate opens, so an operation that waits would hang here.
    thread = threading.Thread(target=step.run, daemon=True)
    thread.start()
    thread.join(timeout=10)
    stuck = thread.is_alive()
    gate.set_status(cl.command_execution_status.COMPLETE)
    thread.join(timeout=10)
    assert not stuck, "an operation waited for the device"
    assert opencl.waits == before
    opencl.wait()
    assert opencl.waits == before + 1
    assert get(opencl, step.flag)[0] == 1


def test_warm_step_allocates_nothing(opencl: OpenCLEngine, monkeypatch: pytest.MonkeyPatch) -> None:
    step = Step(opencl)
    step.run()
    opencl.wait()
    allocations: list[int] = []
    monkeypatch.setattr(opencl.device, "buffer", allocations.append)
    for _ in range(3):
        step.run()
        opencl.wait()
    assert allocations == []


def test_step_is_deterministic(engine: Engine) -> None:
    step = Step(engine)
    results = []
    for _ in range(3):
        step.run()
        results.append(np.append(get(engine, step.gradient), get(engine, step.moved)))
    np.testing.assert_array_equal(results[1], results[0])
    np.testing.assert_array_equal(results[2], results[0])


def test_waits_are_counted(engine: Engine) -> None:
    before = engine.waits
    engine.wait()
    assert engine.waits == before + 1


def test_arrays_of_another_engine_are_rejected(opencl: OpenCLEngine) -> None:
    from paramserver_kernels.device.discovery import numpy_device
    from paramserver_kernels.reference.engine import NumpyEngine

    other = NumpyEngine(numpy_device())
    mine = opencl.empty((2, 2))
    foreign = other.empty((2, 2))
    with pytest.raises(KernelError, match="does not belong to this engine"):
        opencl.matmul(mine, foreign, mine)
    with pytest.raises(KernelError, match="another engine"):
        other.matmul(foreign, mine, foreign)


def test_device_error_names_the_device(opencl: OpenCLEngine) -> None:
    with pytest.raises(DeviceError) as caught:
        opencl.empty((1 << 50,))
    assert opencl.info.name in str(caught.value)
    assert "smaller" in str(caught.value) or "restart the process" in str(caught.value)


def test_reopened_cpu_device_reuses_programs(
    opencl: OpenCLEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    if opencl.info.type != "cpu":
        pytest.skip("a GPU's context is never shared")
    OpenCLEngine(opencl.info).close()
    monkeypatch.setattr(cl, "Program", lambda *_: pytest.fail("a program was rebuilt"))
    OpenCLEngine(opencl.info).close()
