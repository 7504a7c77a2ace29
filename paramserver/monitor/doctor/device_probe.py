"""Device probe process: ``python -m paramserver.monitor.doctor.device_probe [SELECT [MODE]]``.

Without arguments, lists all devices. With SELECT, opens that device, compares the results of its basic
kernels with NumPy's, and benchmarks them. The MODE ``all`` does so for all kernels, ``choose`` only
reports which device SELECT resolves to, and ``tune`` autotunes the matmul tiling.
"""

from __future__ import annotations

import sys
import time
from dataclasses import asdict, astuple
from itertools import chain

from paramserver.monitor.doctor.probe_process import ProbeChannel
from paramserver_kernels.device.discovery import devices
from paramserver_kernels.device.selection import select_device
from paramserver_kernels.errors import DeviceError, KernelError
from paramserver_kernels.factory import open_engine
from paramserver_kernels.measure import measure, measure_layers
from paramserver_kernels.verify import BASIC_CHECKS, CHECKS, check


def check_device(select: str, channel: ProbeChannel, *, everything: bool) -> None:
    """Open, verify and benchmark a device, sending each result to the parent."""
    start = time.perf_counter()
    engine = open_engine(select)
    channel.send(device=asdict(engine.info), seconds=time.perf_counter() - start)
    for name in CHECKS if everything else BASIC_CHECKS:
        channel.send(checking=name)  # so that the parent can say where a driver crashed
        try:
            channel.send(checked=name, result=check(engine, name))
        except DeviceError as error:  # the other kernels may still compile
            channel.send(checked=name, result=error.reason or str(error))
    for measurement in chain(measure(engine), measure_layers(engine) if everything else ()):
        channel.send(measurement=asdict(measurement))
    channel.send(end=True)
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
            check_device(sys.argv[1], channel, everything=sys.argv[2:] == ["all"])
        else:
            channel.send(devices=[asdict(info) for info in devices()])
    except (KernelError, OSError) as error:
        channel.send(error=str(error))


if __name__ == "__main__":
    main()
