"""Autotuning preserves results, caches its configurations on disk and respects its timeout."""

import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from paramserver_kernels.device.device import DeviceContext
from paramserver_kernels.engine.arrays import GemmLayout
from paramserver_kernels.engine.epilogue import Epilogue
from paramserver_kernels.opencl import tuning
from paramserver_kernels.opencl.engine import OpenCLEngine
from paramserver_kernels.opencl.gemm import Gemm
from paramserver_kernels.opencl.tiling import SHAPE_CLASSES, TuningConfig
from tests.device.arrays import get, normal, put

pytestmark = pytest.mark.heavy

CONFIGS = {SHAPE_CLASSES[0]: TuningConfig(32, 4), SHAPE_CLASSES[-1]: TuningConfig(128, 1)}


@pytest.fixture(autouse=True)
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))


@pytest.fixture
def gemm(opencl: OpenCLEngine) -> Iterator[Gemm]:
    """The device's GEMM kernels; their configurations are restored after the test."""
    gemm = opencl._gemm
    before = gemm.configs
    yield gemm
    gemm.configs = before


@pytest.fixture
def device(opencl: OpenCLEngine) -> DeviceContext:
    if not tuning.is_tunable(opencl.device):
        pytest.skip("the kernels for GPUs have one tiling")
    return opencl.device


@pytest.mark.parametrize("layout", ["nn", "tn", "nt"])
def test_all_configs_are_bit_identical(
    opencl: OpenCLEngine, gemm: Gemm, layout: GemmLayout
) -> None:
    m = 150
    n = 170
    k = 600
    a = normal(1, m, k)
    b = normal(2, k, n)
    left = put(opencl, a.T if layout == "tn" else a)
    right = put(opencl, b.T if layout == "nt" else b)
    bias = put(opencl, normal(3, n))
    results = []
    for columns, items in ((0, 0), (16, 16), (48, 3), (96, 1), (128, 1), (128, 8)):
        gemm.configs = dict.fromkeys(SHAPE_CLASSES, TuningConfig(columns, items)) if items else {}
        out = opencl.empty((m, n))
        opencl.matmul(left, right, out, Epilogue(bias, "tanh"), layout=layout)
        results.append(get(opencl, out))
    for result in results[1:]:
        np.testing.assert_array_equal(result, results[0])


def test_configs_are_cached_per_device(opencl: OpenCLEngine) -> None:
    assert tuning.load(opencl.device) is None
    path = tuning.save(opencl.device, CONFIGS)
    assert tuning.load(opencl.device) == CONFIGS
    tuning.save(opencl.device, {})
    assert tuning.load(opencl.device) == {}
    assert [path] == list(path.parent.iterdir())


@pytest.mark.parametrize(
    "text",
    [
        "",
        "{",
        "[]",
        "null",
        '{"nn/32x64x64": 3}',
        '{"nn/32x64x64": [1]}',
        '{"nn/32x64x64": ["a", 1]}',
        '{"nn/1x1x1": [32, 1]}',
        "\N{GREEK SMALL LETTER ALPHA}",
    ],
)
def test_corrupt_cache_is_ignored(opencl: OpenCLEngine, text: str) -> None:
    tuning.cache_path(opencl.device).write_bytes(text.encode("utf-16"))
    assert tuning.load(opencl.device) is None
    tuning.cache_path(opencl.device).write_text(text, encoding="utf-8")
    assert tuning.load(opencl.device) is None


def test_search_respects_timeout_and_restores_configs(
    device: DeviceContext, gemm: Gemm, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = SimpleNamespace(monotonic=lambda: 0.0, perf_counter=time.perf_counter)
    monkeypatch.setattr(tuning, "time", clock)
    gemm.configs = CONFIGS
    results = []
    for result in tuning.search(device, gemm, tuning.QUICK_CONFIGS[:2], 1.0):
        results.append(result)
        clock.monotonic = lambda: 2.0  # the time is up after the first class
    assert [result.shape for result in results] == [SHAPE_CLASSES[0]]
    assert all(
        result.speedup >= tuning.MIN_SPEEDUP if result.config else result.speedup == 1
        for result in results
    )
    assert gemm.configs is CONFIGS


def test_autotuning_runs_only_on_first_use(
    device: DeviceContext, gemm: Gemm, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tuning, "is_pretuned", lambda _: False)
    monkeypatch.setattr(tuning, "QUICK_TIMEOUT", 0.1)
    tuning.prepare(device, gemm, autotune=False)
    assert not tuning.cache_path(device).exists()
    tuning.prepare(device, gemm, autotune=True)
    assert tuning.load(device) == gemm.configs
    tuning.save(device, CONFIGS)
    monkeypatch.setattr(tuning, "search", None)
    tuning.prepare(device, gemm, autotune=True)
    assert gemm.configs == CONFIGS


def test_pretuned_device_is_not_autotuned(
    device: DeviceContext, gemm: Gemm, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tuning, "is_pretuned", lambda _: True)
    monkeypatch.setattr(tuning, "search", None)
    tuning.prepare(device, gemm, autotune=True)
    assert gemm.configs == {}
