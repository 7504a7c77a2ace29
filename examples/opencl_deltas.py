"""Fit a linear model in two processes, which run an OpenCL kernel of their own and push deltas.

paramserver start --embedded --listen 127.0.0.1:7000
python examples/opencl_deltas.py 127.0.0.1:7000
"""

import multiprocessing
import sys

import numpy as np
import pyopencl as cl
import pyopencl.array

import paramserver
from paramserver_kernels.device.discovery import devices

TRUE_WEIGHTS = np.linspace(-1, 1, 16, dtype=np.float32).reshape(1, 16).T @ np.float32([[1, 2, 3]])
KERNEL = """
// Work-item j takes one SGD step per example on the 16 weights of output j.
__kernel void sgd(__global float *w, __global const float *x, __global const float *y, int rows) {
  const int j = get_global_id(0), outputs = get_global_size(0);
  for (int row = 0; row < rows; row++) {
    float error = -y[row * outputs + j];
    for (int i = 0; i < 16; i++) error += x[row * 16 + i] * w[i * outputs + j];
    for (int i = 0; i < 16; i++) w[i * outputs + j] -= 0.02f * error * x[row * 16 + i];
  }
}"""


def work(address):
    """Train the weights on the device, while the stream exchanges deltas with the other process."""
    devices()  # configures PoCL, whose compiler fails on a CPU that is newer than itself
    queue = cl.CommandQueue(cl.create_some_context(interactive=False))
    sgd = cl.Program(queue.context, KERNEL).build().sgd
    with paramserver.connect_sync(address) as client:
        table = client.create_table("linear", np.zeros((16, 3)), exist_ok=True)
        weights = table.pull()
        with table.stream_deltas(weights, max_steps=4) as stream:
            for x in np.random.default_rng().standard_normal((100, 32, 16), np.float32):
                arrays = [cl.array.to_device(queue, one) for one in (weights, x, x @ TRUE_WEIGHTS)]
                sgd(queue, (3,), None, *(array.data for array in arrays), np.int32(len(x)))
                arrays[0].get(ary=weights)
                stream.step()


if __name__ == "__main__":
    with multiprocessing.get_context("spawn").Pool(2) as pool:
        pool.map(work, [sys.argv[1]] * 2, chunksize=1)
    with paramserver.connect_sync(sys.argv[1]) as client:
        error = np.abs(client.open_table("linear").pull() - TRUE_WEIGHTS).max()
    print(f"largest error {error:.6f}")
