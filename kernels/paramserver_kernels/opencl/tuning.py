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
from paramserver_kernels.device.cache import cache_folder, write_whole
from paramserver_kernels.device.device import Located, OpenDevice
from paramserver_kernels.device.kernel import RecordedLaunches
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
class Found:
    """A search's result for one class: ``ratio`` is the model's time divided by the choice's.

    If no choice was better, ``choice`` is None and ``ratio`` is 1.
    """

    of: ShapeClass
    choice: Choice | None
    ratio: float


def tunable(device: OpenDevice) -> bool:
    """Return True if a device has tilings to choose from; the kernels for GPUs have one."""
    return device.info.type == "cpu"


def shipped(device: OpenDevice) -> bool:
    """Return True if the model's figures were measured on this kind of device: PoCL's."""
    return device.info.platform == POCL


def path_of(device: OpenDevice) -> Path:
    """Return the file of a device's choices. Raises DeviceError, see `cache_folder`."""
    info = device.info
    key = key_of(info, str(info.compute_units), str(FORMAT), *gemm_sources(device).values())
    return cache_folder() / f"{key}.tuned"


def load(device: OpenDevice) -> dict[ShapeClass, Choice] | None:
    """Return the choices kept for a device; None if there are none or the file is damaged."""
    try:
        kept = json.loads(path_of(device).read_text(encoding="utf-8"))
        names = {str(of): of for of in CLASSES}
        choices = {names[name]: Choice(*numbers) for name, numbers in kept.items()}
    except (OSError, ValueError, KeyError, TypeError, AttributeError, DeviceError):
        return None
    whole = all(type(x) is int for one in choices.values() for x in (one.columns, one.items))
    return choices if whole else None


def save(device: OpenDevice, choices: Mapping[ShapeClass, Choice]) -> Path:
    """Write a device's choices to disk, in one step. Raises OSError, DeviceError."""
    path = path_of(device)
    kept = {str(of): [choice.columns, choice.items] for of, choice in choices.items()}
    write_whole(path, json.dumps(kept).encode())
    return path


def prepare(device: OpenDevice, gemm: Gemm, *, first_use: bool) -> None:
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
                device.tell(
                    f"searching for the fastest tilings of products on device {device.info}: "
                    f"{SHORT:.0f} s at most, once (device.tune = false leaves it out)"
                )
                with suppress(OSError, DeviceError):  # the next process then searches again
                    kept = chosen(search(device, gemm, QUICK_CHOICES, SHORT))
                    save(device, kept)
    gemm.choices = kept or {}


def tune(device: OpenDevice, gemm: Gemm) -> Iterator[Found]:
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


def chosen(found: Iterable[Found]) -> dict[ShapeClass, Choice]:
    """Return the choices that were better than the model's tilings."""
    return {one.of: one.choice for one in found if one.choice is not None}


def search(
    device: OpenDevice, gemm: Gemm, among: Sequence[Choice], seconds: float
) -> Iterator[Found]:
    """Yield each class's finding, until all are measured or the time is over."""
    end = time.monotonic() + seconds
    m, n, k = (max(getattr(of, name) for of in CLASSES) for name in ("m", "n", "k"))
    arrays = [(device.buffer(4 * size), 0) for size in (m * k, n * k, m * n)]
    for buffer, _ in arrays[:2]:  # uninitialized values may be slow to compute with
        device.copy_in(buffer, 0, np.full(buffer.size // 4, 0.5, np.float32))
    kept = gemm.choices
    try:
        for of in CLASSES:
            found = _search_class(device, gemm, of, arrays, among, end)
            if found is None:
                return
            yield found
    finally:
        gemm.choices = kept


def _search_class(
    device: OpenDevice,
    gemm: Gemm,
    of: ShapeClass,
    arrays: Sequence[Located],
    among: Sequence[Choice],
    end: float,
) -> Found | None:
    """Return a class's finding, or None if the time is over first."""
    # Choices that give the same tiling are measured once; None is the model's.
    tilings = {gemm.tiling_by(one, of.form, of.m, of.n, of.k): one for one in (*among, None)}
    replays = [(choice, _replay(device, gemm, of, arrays, choice)) for choice in tilings.values()]
    once = min(_seconds(device, replay, 1) for _, replay in replays)
    count = max(1, round(ROUND / once))
    times: dict[Choice | None, list[float]] = {choice: [] for choice in tilings.values()}
    for _ in range(ROUNDS):
        for choice, replay in replays:
            times[choice].append(_seconds(device, replay, count))
            if time.monotonic() > end:
                return None
    best = min(times, key=lambda choice: min(times[choice]))
    if best is None:
        return Found(of, None, 1.0)
    # The fastest of many was also lucky: compare it with the model's tiling once more.
    pair = [replay for choice, replay in replays if choice in (best, None)]
    mine = [choice for choice, _ in replays if choice in (best, None)]
    again: dict[Choice | None, list[float]] = {choice: [] for choice in mine}
    for _ in range(2 * ROUNDS + 1):
        for choice, replay in zip(mine, pair, strict=True):
            again[choice].append(_seconds(device, replay, count))
    ratio = statistics.median(again[None]) / statistics.median(again[best])
    return Found(of, best, ratio) if ratio >= BETTER else Found(of, None, 1.0)


def _replay(
    device: OpenDevice,
    gemm: Gemm,
    of: ShapeClass,
    arrays: Sequence[Located],
    choice: Choice | None,
) -> RecordedLaunches:
    gemm.choices = {} if choice is None else {of: choice}
    a, b, out = arrays
    with device.recording() as replay:
        gemm(a, b, out, form=of.form, m=of.m, n=of.n, k=of.k)
    return replay


def _seconds(device: OpenDevice, replay: RecordedLaunches, count: int) -> float:
    """Return the mean time of pipelined runs with one wait at the end."""
    start = time.perf_counter()
    for _ in range(count):
        replay()
    device.finish()
    return (time.perf_counter() - start) / count
