"""Measure which tilings of products are the fastest on a device, and keep them on disk.

A choice changes no bit of a result, see `paramserver_kernels.opencl.tiling`. It is kept for one device, driver,
number of compute units and text of the kernels. Other busy processes disturb the search.
"""

import json
import statistics
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from paramserver_kernels.device.build_lock import building, key_of
from paramserver_kernels.device.cache import kernel_cache_directory, write_whole
from paramserver_kernels.device.device import DeviceContext, Located
from paramserver_kernels.device.kernel import RecordedLaunches, recording
from paramserver_kernels.engine.device_info import POCL
from paramserver_kernels.errors import DeviceError
from paramserver_kernels.opencl.gemm import Gemm, gemm_sources
from paramserver_kernels.opencl.tiling import CLASSES, Choice, ShapeClass

FORMAT = 1
SHORT, LONG = 10.0, 90.0
"""Most seconds of a search: at first use, and on request."""
ROUND = 0.002
"""Seconds of a choice in one round."""
ROUNDS = 3
BETTER = 1.05
"""A choice replaces the model's tiling if it is at least so many times as fast."""

QUICK_CHOICES = tuple(Choice(columns, items) for columns in (32, 64, 128) for items in (1, 2, 4, 8))
ALL_CHOICES = tuple(
    Choice(columns, items)
    for columns in (16, 32, 48, 64, 96, 128)
    for items in (1, 2, 3, 4, 6, 8, 16)
)


@dataclass(frozen=True)
class TuningResult:
    """A search's result for one class: ``speedup`` is the model's time divided by the choice's.

    If no choice was better, ``config`` is None and ``speedup`` is 1.
    """

    shape: ShapeClass
    config: Choice | None
    speedup: float


def tunable(device: DeviceContext) -> bool:
    """Return True if a device has tilings to choose from; the kernels for GPUs have one."""
    return device.info.type == "cpu"


def shipped(device: DeviceContext) -> bool:
    """Return True if the model's figures were measured on this kind of device: PoCL's."""
    return device.info.platform == POCL


def path_of(device: DeviceContext) -> Path:
    """Return the file of a device's choices. Raises DeviceError, see `kernel_cache_directory`."""
    info = device.info
    key = key_of(info, str(info.compute_units), str(FORMAT), *gemm_sources(device).values())
    return kernel_cache_directory() / f"{key}.tuned"


def load(device: DeviceContext) -> dict[ShapeClass, Choice] | None:
    """Return the choices kept for a device; None if there are none or the file is damaged."""
    try:
        kept = json.loads(path_of(device).read_text(encoding="utf-8"))
        names = {str(shape): shape for shape in CLASSES}
        choices = {names[name]: Choice(*numbers) for name, numbers in kept.items()}
    except (OSError, ValueError, KeyError, TypeError, AttributeError, DeviceError):
        return None
    whole = all(type(x) is int for one in choices.values() for x in (one.columns, one.items))
    return choices if whole else None


def save(device: DeviceContext, choices: Mapping[ShapeClass, Choice]) -> Path:
    """Write a device's choices to disk, in one step. Raises OSError, DeviceError."""
    path = path_of(device)
    kept = {str(shape): [config.columns, config.items] for shape, config in choices.items()}
    write_whole(path, json.dumps(kept).encode())
    return path


def prepare(device: DeviceContext, gemm: Gemm, *, first_use: bool) -> None:
    """Use the tilings that were found for the device.

    If there are none yet, ``first_use`` allows a short search now, except on devices with shipped
    figures.
    """
    if not tunable(device):
        return
    kept = load(device)
    if kept is None and first_use and not shipped(device):
        # One process of a host searches at a time: others would disturb it, so they wait.
        with building(device.info, ["search", *gemm_sources(device).values()]):
            kept = load(device)
            if kept is None:
                device.on_progress(
                    f"searching for the fastest tilings of products on device {device.info}: "
                    f"{SHORT:.0f} s at most, once (device.tune = false leaves it out)"
                )
                with suppress(OSError, DeviceError):  # the next process then searches again
                    kept = chosen(search(device, gemm, QUICK_CHOICES, SHORT))
                    save(device, kept)
    gemm.choices = kept or {}


def tune(device: DeviceContext, gemm: Gemm) -> Iterator[TuningResult]:
    """Search long, yield each class's finding, and then keep all of them.

    Raises:
        OSError, DeviceError: they cannot be kept.
    """
    if not tunable(device):
        return
    found = []
    for one in search(device, gemm, ALL_CHOICES, LONG):
        found.append(one)
        yield one
    gemm.choices = chosen(found)
    save(device, gemm.choices)


def chosen(found: Iterable[TuningResult]) -> dict[ShapeClass, Choice]:
    """Return the choices that were better than the model's tilings."""
    return {one.shape: one.config for one in found if one.config is not None}


def search(
    device: DeviceContext, gemm: Gemm, among: Sequence[Choice], seconds: float
) -> Iterator[TuningResult]:
    """Yield each class's finding, until all are measured or the time is over."""
    end = time.monotonic() + seconds
    m, n, k = (max(getattr(shape, name) for shape in CLASSES) for name in ("m", "n", "k"))
    arrays = [(device.buffer(4 * size), 0) for size in (m * k, n * k, m * n)]
    for buffer, _ in arrays[:2]:  # uninitialized values may be slow to compute with
        device.copy_in(buffer, 0, np.full(buffer.size // 4, 0.5, np.float32))
    kept = gemm.choices
    try:
        for shape in CLASSES:
            found = _search_class(device, gemm, shape, arrays, among, end)
            if found is None:
                return
            yield found
    finally:
        gemm.choices = kept


def _search_class(
    device: DeviceContext,
    gemm: Gemm,
    shape: ShapeClass,
    arrays: Sequence[Located],
    among: Sequence[Choice],
    end: float,
) -> TuningResult | None:
    """Return a class's finding, or None if the time is over first."""
    # Choices that give the same tiling are measured once; None is the model's.
    tilings = {
        gemm.tiling_by(one, shape.layout, shape.m, shape.n, shape.k): one for one in (*among, None)
    }
    replays = [
        (config, _replay(device, gemm, shape, arrays, config)) for config in tilings.values()
    ]
    once = min(_seconds(device, replay, 1) for _, replay in replays)
    count = max(1, round(ROUND / once))
    times: dict[Choice | None, list[float]] = {config: [] for config in tilings.values()}
    for _ in range(ROUNDS):
        for config, replay in replays:
            times[config].append(_seconds(device, replay, count))
            if time.monotonic() > end:
                return None
    best = min(times, key=lambda config: min(times[config]))
    if best is None:
        return TuningResult(shape, None, 1.0)
    # The fastest of many was also lucky: compare it with the model's tiling once more.
    pair = [replay for config, replay in replays if config in (best, None)]
    mine = [config for config, _ in replays if config in (best, None)]
    again: dict[Choice | None, list[float]] = {config: [] for config in mine}
    for _ in range(2 * ROUNDS + 1):
        for config, replay in zip(mine, pair, strict=True):
            again[config].append(_seconds(device, replay, count))
    speedup = statistics.median(again[None]) / statistics.median(again[best])
    return (
        TuningResult(shape, best, speedup) if speedup >= BETTER else TuningResult(shape, None, 1.0)
    )


def _replay(
    device: DeviceContext,
    gemm: Gemm,
    shape: ShapeClass,
    arrays: Sequence[Located],
    config: Choice | None,
) -> RecordedLaunches:
    gemm.choices = {} if config is None else {shape: config}
    a, b, out = arrays
    with recording(device) as replay:
        gemm(a, b, out, layout=shape.layout, m=shape.m, n=shape.n, k=shape.k)
    return replay


def _seconds(device: DeviceContext, replay: RecordedLaunches, count: int) -> float:
    """Return the mean time of pipelined runs with one wait at the end."""
    start = time.perf_counter()
    for _ in range(count):
        replay()
    device.finish()
    return (time.perf_counter() - start) / count
