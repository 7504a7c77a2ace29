import os
from collections.abc import Generator, Iterator
from contextlib import closing, nullcontext

import pytest

from paramserver_kernels.device.discovery import devices
from paramserver_kernels.device.selection import select_device
from paramserver_kernels.engine.device_info import POCL
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.factory import open_engine
from paramserver_kernels.opencl.engine import OpenCLEngine
from tests.harness.devices import ONE_QUEUE, as_gpu, without_inline_queue

# Restricts the tests to devices whose `software` string contains this.
DEVICE_FILTER = os.environ.get("TEST_DEVICES", "")
DEVICES = [info for info in devices() if DEVICE_FILTER in info.software]
if DEVICE_FILTER and not DEVICES:
    raise pytest.UsageError(f"TEST_DEVICES={DEVICE_FILTER}: no such device among {devices()}")
# If the first device is PoCL's, the default tier uses it with one queue and the system tier with both.
OPENCL = [f"{info.index} {ONE_QUEUE}" for info in DEVICES[:1] if info.platform == POCL]
OPENCL += [str(info.index) for info in DEVICES]
# The GPU kernels also run on CPU devices, slowly, so they can be tested without a GPU.
GPU_KERNELS = [f"{info.index} with the kernels for GPUs" for info in DEVICES if info.type == "cpu"]
OCLGRIND = any(info.platform == "Oclgrind" for info in DEVICES)
if OCLGRIND and os.environ.get("OCLGRIND_DATA_RACES") != "1":
    raise pytest.UsageError("these tests also check for data races: run oclgrind --data-races")
# Oclgrind only checks OpenCL kernels, so the NumPy engine is skipped under it.
HOST = [] if OCLGRIND else ["numpy"]
# CI repeats only these files on further engines: the tests of the engine itself, and of a few kernels.
# The sample has whole files, because compiling a kernel costs far more than all of its cases.
SAMPLE = {
    "test_engine.py",
    "test_failures.py",
    "test_host_memory.py",
    "test_recording.py",
    "test_softmax.py",
    "test_transfer_queue.py",
}
# For these operations, GPUs have kernels of their own, which the first engine does not run.
GPU_SAMPLE = SAMPLE | {"test_convolution.py", "test_matmul.py"}


def by_tier(selections: list[str]) -> list[object]:
    """Return fixture parameters: the first engine for the default tier, and the rest as repetitions."""
    return [
        *selections[:1],
        *(pytest.param(one, marks=pytest.mark.system) for one in selections[1:]),
    ]


def pytest_itemcollected(item: pytest.Item) -> None:
    """Mark a repetition on a further engine as ``long``, unless its file is in the sample."""
    sample = GPU_SAMPLE if any(one in item.name for one in GPU_KERNELS) else SAMPLE
    if item.get_closest_marker("system") and item.path.name not in sample:
        item.add_marker("long")


def pytest_report_header() -> list[str]:
    return [f"OpenCL device {info}; driver {info.driver}" for info in DEVICES] or [
        "no OpenCL device"
    ]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Fail a test if Oclgrind reported an error, which it only prints to stderr."""
    report = yield
    stderr = "".join(
        text for name, text in report.sections if name == f"Captured stderr {report.when}"
    )
    if OCLGRIND and report.passed and stderr:
        report.outcome = "failed"
        report.longrepr = f"{report.nodeid}: Oclgrind errors during {report.when}:\n{stderr}"
    return report


def open_selected(select: str) -> Engine:
    index, _, variant = select.partition(" ")
    if variant == ONE_QUEUE:
        with without_inline_queue():
            return open_engine(index)
    if variant:
        return OpenCLEngine(as_gpu(select_device(index)))
    return open_engine(select)


@pytest.fixture(scope="session", params=by_tier([*OPENCL, *GPU_KERNELS, *HOST]))
def engine(request: pytest.FixtureRequest) -> Iterator[Engine]:
    engine = open_selected(request.param)
    yield engine
    engine.close()


@pytest.fixture(
    scope="session",
    params=by_tier([*OPENCL, *GPU_KERNELS])
    or [pytest.param("none", marks=pytest.mark.skip("no OpenCL device on this host"))],
)
def opencl(request: pytest.FixtureRequest) -> Iterator[OpenCLEngine]:
    engine = open_selected(request.param)
    assert isinstance(engine, OpenCLEngine)
    yield engine
    engine.close()


@pytest.fixture(
    scope="session",
    params=[
        pytest.param(one, marks=pytest.mark.system)
        for one in (*GPU_KERNELS, *(str(info.index) for info in DEVICES if info.type != "cpu"))
    ]
    or [pytest.param("none", marks=pytest.mark.skip("no OpenCL device on this host"))],
)
def gpu_engine(request: pytest.FixtureRequest) -> Iterator[Engine]:
    """An engine that runs the kernels for GPUs."""
    with closing(open_selected(request.param)) as engine:
        yield engine


@pytest.fixture(scope="session")
def with_all_queues(opencl: OpenCLEngine) -> Iterator[OpenCLEngine]:
    """An engine on the device of `opencl` that has the inline queue, if the driver offers one."""
    engine = OpenCLEngine(opencl.info)
    yield engine
    engine.close()


@pytest.fixture(autouse=True)
def _same_queues(request: pytest.FixtureRequest) -> Iterator[None]:
    """Give the engines that a test opens itself the same queues as the engine that it was given."""
    with without_inline_queue() if ONE_QUEUE in request.node.name else nullcontext():
        yield
