"""Benchmarks the codecs' kernels against their NumPy references, on one slice."""

from __future__ import annotations

from typing import get_args

import numpy as np

from paramserver.base.wording import pluralize
from paramserver.config.spec.table import DEFAULT_DENSITY
from paramserver_kernels.codec import REFERENCE, Codec, CodecName, CodecRunner
from paramserver_kernels.device.selection import select_device
from scripts.benchmarks.harness.channel import ParentChannel
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case, Prepared
from scripts.benchmarks.harness.suite import Settings, Suite
from scripts.benchmarks.harness.timing import LoopWorkload, TimingLoop, buffer_set_count
from scripts.benchmarks.suites.kernels.comparison import compare_kernels

SIZES = {"128KiB": 1 << 15, "4MiB": 1 << 20}
"""Values in the smallest slice for which a kernel is used, and in a large model's slices."""


def cases(quick: bool) -> list[Case]:
    """Return the cases, named codec/operation/size."""
    return [
        Case(
            f"{name}/{operation}/{label}",
            "GB/s",
            4e-9 * size,
            {"name": name, "operation": operation, "size": size},
        )
        for name in (("int8",) if quick else get_args(CodecName))
        for operation in ("encode", "decode")
        for label, size in SIZES.items()
    ]


async def run(settings: Settings, reporter: Reporter) -> None:
    """Measure every case."""
    await compare_kernels("codecs", ["numpy"], cases(settings.quick), settings, reporter)


SUITE = Suite(
    "codecs",
    "compressing a slice with the kernels, vs. their NumPy references",
    ("GB/s of float32 values; encoding includes error feedback, and decoding adds to a view",),
    run,
)


class Coding(LoopWorkload):
    """Encodes a push or decodes a pull, as a worker does."""

    def __init__(self, runner: CodecRunner, *, quick: bool) -> None:
        self._runner = runner
        self._quick = quick

    async def prepare(self, name: CodecName, operation: str, size: int) -> Prepared:
        """Create the buffer sets and warm up."""
        codec = Codec(name, DEFAULT_DENSITY)
        runner = self._runner
        sets = buffer_set_count(8 * size)
        values = np.random.default_rng(1).standard_normal((sets, size), np.float32)
        outs = np.zeros_like(values)
        payloads = np.empty((sets, codec.layout(size).words), np.uint32)

        def encode(at: int) -> None:
            runner.encode(codec, values[at], payloads[at], residual=outs[at])

        def decode(at: int) -> None:
            runner.decode(codec, payloads[at], outs[at], base=values[at])

        for at in range(sets):
            encode(at)
        function = encode if operation == "encode" else decode
        function(0)
        result = float(np.abs(outs[0]).sum(dtype=np.float64))
        self.loop = TimingLoop(function, sets, quick=self._quick)
        return Prepared(result, threads=1 if runner is REFERENCE else None)


async def ours_role(channel: ParentChannel) -> None:
    """Run the kernels."""
    settings = channel.settings
    info = select_device(settings["device"])
    description = f"{info}, {pluralize(settings['threads'], 'thread')}"
    await channel.serve_requests(description, Coding(CodecRunner(info), quick=settings["quick"]))


async def numpy_role(channel: ParentChannel) -> None:
    """Run the references."""
    description = f"numpy {np.__version__}, single-threaded"
    await channel.serve_requests(description, Coding(REFERENCE, quick=channel.settings["quick"]))


ROLES = {"ours": ours_role, "numpy": numpy_role}
