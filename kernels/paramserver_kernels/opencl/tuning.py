"""Autotune GEMM tilings on a device and cache the best ones on disk.

Tuning never changes numerical results; see `paramserver_kernels.opencl.tiling`. The cache is keyed by
device, driver, compute units and kernel source. Other busy processes distort the timings.
"""

import json
import statistics
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from paramserver_kernels.device.build_lock import build_lock, cache_key
from paramserver_kernels.device.cache import kernel_cache_directory, write_atomic
from paramserver_kernels.device.device import BufferRef, DeviceContext
from paramserver_kernels.device.kernel import RecordedLaunches, recording
from paramserver_kernels.engine.device_info import POCL
from paramserver_kernels.errors import DeviceError
from paramserver_kernels.opencl.gemm import Gemm, gemm_sources
from paramserver_kernels.opencl.tiling import SHAPE_CLASSES, ShapeClass, TuningConfig

FORMAT_VERSION = 1
QUICK_TIMEOUT = 10.0
"""The time limit, in seconds, of the quick search on a device's first use."""
FULL_TIMEOUT = 90.0
"""The time limit, in seconds, of the full search."""
ROUND_DURATION = 0.002
"""Seconds for which one configuration is timed per round."""
ROUNDS = 3
MIN_SPEEDUP = 1.05
"""Speedup over the cost model's tiling that a configuration needs in order to replace it."""

QUICK_CONFIGS = tuple(
    TuningConfig(columns, items) for columns in (32, 64, 128) for items in (1, 2, 4, 8)
)
ALL_CONFIGS = tuple(
    TuningConfig(columns, items)
    for columns in (16, 32, 48, 64, 96, 128)
    for items in (1, 2, 3, 4, 6, 8, 16)
)


@dataclass(frozen=True)
class TuningResult:
    """The autotuning result for one shape class.

    Attributes:
        shape: The shape class.
        config: The best configuration, or None if none beat the cost model.
        speedup: The run time with the tiling that the cost model chooses, divided by the run time with
            `config`; 1 if `config` is None.
    """

    shape: ShapeClass
    config: TuningConfig | None
    speedup: float


def is_tunable(device: DeviceContext) -> bool:
    """Return True if a device's GEMM can be autotuned. Only CPUs have a choice of tilings."""
    return device.info.type == "cpu"


def is_pretuned(device: DeviceContext) -> bool:
    """Return True if the cost model was calibrated on this device's platform (PoCL)."""
    return device.info.platform == POCL


def cache_path(device: DeviceContext) -> Path:
    """Return the path of a device's autotuning cache, or raise NoWritableDirectory."""
    info = device.info
    key = cache_key(
        info, str(info.compute_units), str(FORMAT_VERSION), *gemm_sources(device).values()
    )
    return kernel_cache_directory() / f"{key}.tuned"


def load(device: DeviceContext) -> dict[ShapeClass, TuningConfig] | None:
    """Return a device's cached configurations, or None if the file is missing or corrupt."""
    try:
        saved = json.loads(cache_path(device).read_text(encoding="utf-8"))
        names = {str(shape): shape for shape in SHAPE_CLASSES}
        configs = {names[name]: TuningConfig(*scalars) for name, scalars in saved.items()}
    except OSError, ValueError, KeyError, TypeError, AttributeError, DeviceError:
        return None
    valid = all(type(x) is int for c in configs.values() for x in (c.columns, c.items))
    return configs if valid else None


def save(device: DeviceContext, configs: Mapping[ShapeClass, TuningConfig]) -> Path:
    """Write a device's configurations to the cache atomically, and return the file's path.

    Raises:
        OSError, DeviceError: The file cannot be written.
    """
    path = cache_path(device)
    saved = {str(shape): [config.columns, config.items] for shape, config in configs.items()}
    write_atomic(path, json.dumps(saved).encode())
    return path


def prepare(device: DeviceContext, gemm: Gemm, *, autotune: bool) -> None:
    """Load the device's cached configurations into `gemm`.

    A quick search creates them first if the cache has none, `autotune` is True, and the cost model was
    not calibrated for the device's platform.
    """
    if not is_tunable(device):
        return
    saved = load(device)
    if saved is None and autotune and not is_pretuned(device):
        # Only one process per host tunes at a time, since others would distort its timings.
        with build_lock(device.info, ["search", *gemm_sources(device).values()]):
            saved = load(device)
            if saved is None:
                device.on_progress(
                    f"autotuning matmul on device {device.info.index} (first use only, "
                    f"up to {QUICK_TIMEOUT:.0f} s; set device.tune = false to skip)"
                )
                with suppress(OSError, DeviceError):  # the next process tunes again
                    saved = _best_configs(search(device, gemm, QUICK_CONFIGS, QUICK_TIMEOUT))
                    save(device, saved)
    gemm.configs = saved or {}


def tune(device: DeviceContext, gemm: Gemm) -> Iterator[TuningResult]:
    """Run the full search, yielding each shape class's result, then apply and cache the results.

    Raises:
        OSError, DeviceError: The results cannot be saved.
    """
    if not is_tunable(device):
        return
    results = []
    for result in search(device, gemm, ALL_CONFIGS, FULL_TIMEOUT):
        results.append(result)
        yield result
    gemm.configs = _best_configs(results)
    save(device, gemm.configs)


def _best_configs(results: Iterable[TuningResult]) -> dict[ShapeClass, TuningConfig]:
    """Return the configurations that beat the cost model, by shape class."""
    return {result.shape: result.config for result in results if result.config is not None}


def search(
    device: DeviceContext, gemm: Gemm, candidates: Sequence[TuningConfig], seconds: float
) -> Iterator[TuningResult]:
    """Yield the result for each shape class until all are done or `seconds` have passed."""
    deadline = time.monotonic() + seconds
    m, n, k = (max(getattr(shape, name) for shape in SHAPE_CLASSES) for name in ("m", "n", "k"))
    arrays = [(device.buffer(4 * size), 0) for size in (m * k, n * k, m * n)]
    for buffer, _ in arrays[:2]:  # uninitialized memory may hold slow denormals
        device.copy_in(buffer, 0, np.full(buffer.size // 4, 0.5, np.float32))
    saved = gemm.configs
    try:
        for shape in SHAPE_CLASSES:
            result = _search_class(device, gemm, shape, arrays, candidates, deadline)
            if result is None:
                return
            yield result
    finally:
        gemm.configs = saved


def _search_class(
    device: DeviceContext,
    gemm: Gemm,
    shape: ShapeClass,
    arrays: Sequence[BufferRef],
    candidates: Sequence[TuningConfig],
    deadline: float,
) -> TuningResult | None:
    """Time the candidates for one shape class, or return None if the deadline passes first."""
    # Configurations with the same tiling are timed once; None stands for the cost model.
    tilings = {
        gemm.tiling_for(c, shape.layout, shape.m, shape.n, shape.k): c for c in (*candidates, None)
    }
    replays = {config: _record(device, gemm, shape, arrays, config) for config in tilings.values()}
    single = min(_time_per_call(device, replay, 1) for replay in replays.values())
    count = max(1, round(ROUND_DURATION / single))
    times: dict[TuningConfig | None, list[float]] = {config: [] for config in replays}
    for _ in range(ROUNDS):
        for config, replay in replays.items():
            times[config].append(_time_per_call(device, replay, count))
            if time.monotonic() > deadline:
                return None
    best = min(times, key=lambda config: min(times[config]))
    if best is not None:
        # The winner may have benefited from noise, so time it against the cost model again.
        times = {config: [] for config in replays if config in (best, None)}
        for _ in range(2 * ROUNDS + 1):
            for config, seconds in times.items():
                seconds.append(_time_per_call(device, replays[config], count))
        speedup = statistics.median(times[None]) / statistics.median(times[best])
        if speedup >= MIN_SPEEDUP:
            return TuningResult(shape, best, speedup)
    return TuningResult(shape, None, 1.0)


def _record(
    device: DeviceContext,
    gemm: Gemm,
    shape: ShapeClass,
    arrays: Sequence[BufferRef],
    config: TuningConfig | None,
) -> RecordedLaunches:
    gemm.configs = {} if config is None else {shape: config}
    a, b, out = arrays
    with recording(device) as replay:
        gemm(a, b, out, layout=shape.layout, m=shape.m, n=shape.n, k=shape.k)
    return replay


def _time_per_call(device: DeviceContext, replay: RecordedLaunches, count: int) -> float:
    """Return seconds per replay over `count` replays, synchronizing once at the end."""
    start = time.perf_counter()
    for _ in range(count):
        replay()
    device.finish()
    return (time.perf_counter() - start) / count
