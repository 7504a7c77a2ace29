"""Compilation: the on-disk program cache, and other threads running during a build."""

import hashlib
import secrets
import sys
import threading
import time
from pathlib import Path

import numpy as np
import pyopencl as cl
import pytest

from paramserver_kernels.device import programs
from paramserver_kernels.device.discovery import enumerate_devices
from paramserver_kernels.device.kernel import Kernel
from paramserver_kernels.opencl.engine import OpenCLEngine
from tests.device.conftest import DEVICES

TEXT = "__kernel void nothing(__global float *x) { x[0] = 0; }"


@pytest.mark.filterwarnings("ignore::pyopencl.CompilerWarning")
@pytest.mark.skipif(not DEVICES, reason="no OpenCL device on this host")
def test_binary_is_cached_and_rebuilt_if_corrupt(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(programs, "kernel_cache_directory", lambda: tmp_path)
    monkeypatch.setattr(programs, "has_src_build_cache", lambda device: False)
    monkeypatch.delenv("PYOPENCL_NO_CACHE", raising=False)
    info, device = enumerate_devices()[DEVICES[0].index]
    context = cl.Context([device])

    def build() -> Path:
        assert programs.build(context, info, TEXT).kernel_names == "nothing"
        (file,) = tmp_path.iterdir()
        return file

    file = build()
    number = file.stat().st_ino
    whole = file.read_bytes()
    assert build().stat().st_ino == number
    invalid = b"no program"
    for corrupt in (whole[:-1], b"", hashlib.sha256(invalid).digest() + invalid):
        file.write_bytes(corrupt)
        build()
        assert len(file.read_bytes()) == len(whole)


def samples_during_a_first_launch(device) -> int:
    """Return how often this thread gets to run while another is in a new kernel's first launch."""
    never_cached = f"__kernel void fresh(__global uint *x) {{ x[0] = {secrets.randbits(31)}; }}"
    kernel = Kernel(device, device.build(never_cached), "fresh", (None,))
    launch = threading.Thread(
        target=kernel, args=((1,), (1,), device.buffer(4)), kwargs={"work": 0.0}
    )
    launch.start()
    samples = 0
    while launch.is_alive():
        frame = sys._current_frames().get(launch.ident or 0)
        samples += frame is not None and frame.f_code.co_filename.endswith("native_launch.py")
        time.sleep(0.0002)
    device.finish()
    return samples


def test_other_threads_run_while_the_first_launch_compiles(with_all_queues: OpenCLEngine) -> None:
    """A peer's heartbeats come from another thread, so compilation must not hold the GIL."""
    device = with_all_queues.device
    if device.inline is None:
        pytest.skip("the driver has no device that computes in the calling thread")
    # A launch takes only about 10 ms, in which a busy machine may not run this thread at all.
    assert any(samples_during_a_first_launch(device) > 5 for _ in range(20))


LOOP_IN_A_BRANCH = """
__kernel void count(__global float *total, const __global float *gate, ulong size) {
  if (gate) {
    int is_open = 1;
    for (int slot = 0; slot < 16; slot++) is_open &= gate[slot] <= gate[16];
    if (!is_open) return;
  }
  const ulong start = get_global_id(0) * 64;
  if (start >= size) return;
  for (ulong x = start; x < min(start + 64, size); x++) total[x] += 1;
}"""


def test_a_kernel_runs_once_after_a_loop_in_a_branch(with_all_queues: OpenCLEngine) -> None:
    """With its default settings, PoCL 7.2 counts to two."""
    device = with_all_queues.device
    total = np.zeros(5, np.float32)
    flags = cl.mem_flags.COPY_HOST_PTR
    gate = np.zeros(17, np.float32)
    buffers = [cl.Buffer(device.context, flags, hostbuf=array) for array in (total, gate)]
    queue = cl.CommandQueue(device.context, device.cl_device)
    cl.Kernel(device.build(LOOP_IN_A_BRANCH), "count")(queue, (1,), (1,), *buffers, np.uint64(5))
    cl.enqueue_copy(queue, total, buffers[0])
    assert total.tolist() == [1] * 5
