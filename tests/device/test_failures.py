"""Device failures and exhausted memory raise an error that names the device, and never hang."""

import numpy as np
import pyopencl as cl
import pytest

from paramserver_kernels.device.kernel import Kernel
from paramserver_kernels.engine.device_info import POCL
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.errors import DeviceError
from paramserver_kernels.factory import open_engine
from paramserver_kernels.opencl.engine import OpenCLEngine
from paramserver_kernels.ops.vectors import fill
from tests.device.arrays import get

MEBIBYTE = 1 << 20


@pytest.fixture
def limited(opencl: OpenCLEngine) -> OpenCLEngine:
    return OpenCLEngine(opencl.info, MEBIBYTE)


@pytest.mark.parametrize("size", [1 << 48, 1 << 62, 1 << 66])
def test_oversized_allocation_is_rejected(engine: Engine, size: int) -> None:
    with pytest.raises(DeviceError, match="out of memory") as caught:
        engine.empty((size,))
    assert engine.info.name in str(caught.value)


def test_per_buffer_limit_is_enforced(opencl: OpenCLEngine) -> None:
    max_buffer_size = opencl.device.memory.max_buffer_size
    if max_buffer_size >= opencl.info.memory_bytes:
        pytest.skip(f"{opencl.info.name} has no per-buffer limit")
    with pytest.raises(DeviceError, match="per buffer, not") as caught:
        opencl.empty((max_buffer_size // 4 + 1,))
    assert opencl.info.name in str(caught.value)


@pytest.mark.heavy
def test_memory_is_not_overcommitted(opencl: OpenCLEngine) -> None:
    # Most drivers overcommit, and the process is killed once the buffers are written.
    tenth = opencl.info.memory_bytes // 40
    held = [opencl.empty((tenth,)) for _ in range(9)]
    with pytest.raises(DeviceError, match="out of memory"):
        held += [opencl.empty((tenth,)) for _ in range(2)]


def test_memory_limit_is_enforced_and_reported(limited: OpenCLEngine) -> None:
    before = limited.device.memory.allocated
    assert 0 <= before < MEBIBYTE // 2
    first = limited.empty((5 * MEBIBYTE // 32,))
    with pytest.raises(DeviceError, match=r"1,048,576 bytes by device\.memory") as caught:
        limited.empty((MEBIBYTE // 8,))
    assert limited.info.name in str(caught.value)
    view = first.view(10, (20,))
    del first
    with pytest.raises(DeviceError, match="raise the limit"):
        limited.empty((MEBIBYTE // 8,))
    del view
    assert limited.device.memory.allocated == before
    second = limited.empty((MEBIBYTE // 8,))
    fill(limited, second, 2.0)
    assert (get(limited, second) == 2.0).all()


def test_memory_limit_as_fraction(opencl: OpenCLEngine) -> None:
    engine = OpenCLEngine(opencl.info, 0.25)
    assert engine.device.memory.limit == opencl.info.memory_bytes // 4


def test_memory_limit_is_rejected_for_numpy() -> None:
    with pytest.raises(DeviceError, match=r"device\.memory applies only to OpenCL devices"):
        open_engine("numpy", 1e9)


def test_failed_launch_leaves_device_usable(opencl: OpenCLEngine) -> None:
    program = opencl.device.build("__kernel void one(__global float *a) { a[0] = 1; }")
    kernel = Kernel(opencl.device, program, "one", (None,))
    array = opencl.empty((1,))
    too_many = 1 << 20
    with pytest.raises(DeviceError, match=r"run a kernel: .*WORK_(GROUP|ITEM)_SIZE") as caught:
        kernel((too_many,), (too_many,), opencl.device.buffer(4))
    assert opencl.info.name in str(caught.value)
    fill(opencl, array, 3.0)
    assert get(opencl, array)[0] == 3.0


def test_build_error_names_the_device(
    opencl: OpenCLEngine, capfd: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(DeviceError, match="compile kernels") as caught:
        opencl.device.build("__kernel void f( {")
    assert opencl.info.name in str(caught.value)
    capfd.readouterr()  # compilers also print the error to stderr


@pytest.mark.parametrize("copied", [False, True])
@pytest.mark.filterwarnings("ignore::UserWarning")
def test_asynchronous_failure_is_raised_by_wait(
    opencl: OpenCLEngine, copied: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(opencl.device, "inline", None)  # the inline queue is synchronous
    if opencl.info.platform != POCL:
        pytest.skip(f"{opencl.info.platform} does not fail commands that wait for a failed event")
    array = opencl.empty((4,))
    host = np.zeros(4, np.float32)
    fill(opencl, array, 1.0)
    opencl.wait()
    gate = cl.UserEvent(opencl.device.context)
    # PoCL 3.0 aborts if the event of a failed command has been released.
    barrier = cl.enqueue_barrier(opencl.device.queue, wait_for=[gate])
    if copied:
        opencl.download(array, host)
    else:
        fill(opencl, array, 7.0)
    gate.set_status(cl.status_code.OUT_OF_RESOURCES)
    with pytest.raises(DeviceError, match="a command failed with") as caught:
        opencl.wait()
    assert opencl.info.name in str(caught.value)
    assert barrier.command_execution_status < 0
    opencl.wait()  # the failure is reported only once
    assert (get(opencl, array) == 1.0).all()
