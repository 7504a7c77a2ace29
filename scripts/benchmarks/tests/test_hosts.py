"""Tests of the emulated hosts' gradients, and of the congestion control of their links."""

import asyncio
import sys
import zlib
from subprocess import PIPE

import numpy as np
import pytest

from paramserver.errors import NotReady
from scripts.benchmarks.harness.gradients import SyntheticGradients
from scripts.benchmarks.suites.slowlink.network import Link, open_network

SIZE = 100_000


def test_any_split_of_a_batch_gives_the_same_gradient() -> None:
    whole = SyntheticGradients(SIZE).sum(3, range(10))
    other = SyntheticGradients(SIZE)
    parts = other.sum(3, [0, 1, 7, 4]) + other.sum(3, [2, 3, 5, 6, 8, 9])
    assert np.linalg.norm(parts - whole) < 1e-6 * np.linalg.norm(whole)


def test_no_values_repeat_between_examples_or_steps() -> None:
    gradients = SyntheticGradients(SIZE)
    values = np.concatenate([gradients.sum(step, [index]) for step in (0, 1) for index in (0, 1)])
    assert values.all()
    assert len(np.unique(values)) > 0.98 * len(values)


@pytest.mark.parametrize("parts", [1, 8])
def test_gradients_compress_like_those_of_distilgpt2(parts: int) -> None:
    gradients = SyntheticGradients(SIZE)
    total = np.sum([gradients.sum(0, [2 * index]) for index in range(parts)], axis=0)
    top_bytes = (total.view(np.uint32) >> 24).astype(np.uint8).tobytes()
    coder = zlib.compressobj(strategy=zlib.Z_HUFFMAN_ONLY)
    coded = coder.compress(top_bytes) + coder.flush()
    assert (len(coded) + 3 * SIZE) / total.nbytes == pytest.approx(0.856, abs=0.005)


@pytest.mark.usefixtures("_namespaces")
async def test_connections_use_the_congestion_control_of_their_link() -> None:
    async with open_network([Link(congestion="reno")] * 2, [0]) as network:
        first, second = network.hosts
        programs = {
            first: "create_server(('', 7000))",
            second: f"create_connection(('{first.address}', 7000))",
        }
        processes = []
        try:
            for host, call in programs.items():
                code = f"import socket; held = socket.{call}; print(flush=True); input()"
                command = *host.prefix, sys.executable, "-c", code
                process = await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE)
                processes.append(process)
                assert process.stdout is not None
                await asyncio.wait_for(process.stdout.readline(), 30)
            await second.check_congestion("reno")
            with pytest.raises(NotReady, match="cubic"):
                await second.check_congestion("cubic")
        finally:
            for process in processes:
                await process.communicate(b"\n")
