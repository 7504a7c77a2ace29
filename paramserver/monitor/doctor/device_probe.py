"""Device probe process: ``python -m paramserver.monitor.doctor.device_probe [SELECT [choose|tune]]``.

Without arguments, lists all devices. With SELECT, opens that device, benchmarks its kernels and
compares their results with NumPy's. ``choose`` only reports which device SELECT resolves to;
``tune`` autotunes the matmul tiling.
"""

from __future__ import annotations

import sys
import time
from dataclasses import asdict, astuple

from paramserver.monitor.doctor.checks.correctness import find_mismatches
from paramserver.monitor.doctor.probe_process import ProbeChannel
from paramserver_kernels.device.discovery import devices
from paramserver_kernels.device.selection import select_device
from paramserver_kernels.errors import KernelError
from paramserver_kernels.factory import open_engine
from paramserver_kernels.measure import measure


def check_device(select: str, channel: ProbeChannel) -> None:
    """Open, benchmark and verify a device, sending each result to the parent."""
    start = time.perf_counter()
    engine = open_engine(select)
    channel.send(device=asdict(engine.info), seconds=time.perf_counter() - start)
    for measurement in measure(engine):
        channel.send(measurement=asdict(measurement))
    channel.send(wrong=find_mismatches(engine))
    engine.close()


def tune_device(select: str, channel: ProbeChannel) -> None:
    """Autotune and cache the matmul tiling for each shape class, and send the speedups."""
    engine = open_engine(select)
    channel.send(device=asdict(engine.info))
    if engine.info.type != "numpy":
        from paramserver_kernels.opencl.engine import OpenCLEngine  # pyopencl may be missing

        assert isinstance(engine, OpenCLEngine)
        for result in engine.tune():
            choice = None if result.config is None else astuple(result.config)
            channel.send(shape=str(result.shape), choice=choice, ratio=result.speedup)
    channel.send(end=True)
    engine.close()


def main() -> None:
    """Run the probe that the command line arguments select, and send its error if it fails."""
    channel = ProbeChannel()
    try:
        if sys.argv[2:] == ["choose"]:
            channel.send(chosen=str(select_device(sys.argv[1])))
        elif sys.argv[2:] == ["tune"]:
            tune_device(sys.argv[1], channel)
        elif len(sys.argv) > 1:
            check_device(sys.argv[1], channel)
        else:
            channel.send(devices=[asdict(info) for info in devices()])
    except (KernelError, OSError) as error:
        channel.send(error=str(error))


if __name__ == "__main__":
    main()
