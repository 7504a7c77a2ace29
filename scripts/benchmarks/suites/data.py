"""Benchmarks large data: the time to prepare a CSV file, and training from more than memory holds."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import time
import zipfile
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import numpy as np
import psutil
from numpy.lib import format as npy

from paramserver.errors import NotReady
from paramserver.files.cache import DIRECTORY_VARIABLE, SIZE_VARIABLE
from scripts.benchmarks.harness.commands import running
from scripts.benchmarks.harness.comparison import Contender, compare
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case, Prepared
from scripts.benchmarks.harness.suite import Settings, Suite
from scripts.benchmarks.suites.jobs import CLASSES, FEATURES, Job
from scripts.benchmarks.suites.steady_run import SteadyRun, first_step

CSV_BYTES = 10**9
QUICK_CSV_BYTES = 20 * 10**6
ARRAY_BYTES = 10**10
QUICK_ARRAY_BYTES = 100 * 10**6
RESIDENT_BYTES = 200 * 10**6
"""The size of the baseline dataset, which is so small that a worker keeps all its blocks mapped."""
QUICK_RESIDENT_BYTES = 50 * 10**6
"""The size of the baseline dataset with ``--quick``."""
NUMERIC_COLUMNS = 20
CSV_ROW_BYTES = 160
PARQUET_FACTOR = 2.5
CACHED_SECONDS = 3.0
MEMORY_BUDGET = 1000.0
"""Anonymous memory per process, in MB."""
SPEED_TARGET = 0.85
ROUNDS = 3


MODEL = {"model.layers": [{"units": 128, "activation": "relu"}, {}], "train.batch_size": 512}
"""A small model, so that it consumes data quickly."""


def write_csv(path: Path, size: int) -> None:
    """Write a table of about ``size`` bytes, sorted by its label, with two categorical columns."""
    import duckdb

    rows = size // CSV_ROW_BYTES
    numbers = ", ".join(
        f"round(hash(i, {n}) % 100000 / 1000 + i * 3 // {rows} * {n % 3}, 3) AS x{n}"
        for n in range(NUMERIC_COLUMNS)
    )
    with duckdb.connect() as connection:
        connection.sql(
            f"SELECT {numbers}, 'city ' || hash(i, 'c') % 40 AS city, "
            f"['red', 'green', 'blue'][1 + (hash(i, 'k') % 3)::INT] AS color, "
            f"['low', 'mid', 'high'][1 + i * 3 // {rows}] AS label FROM range({rows}) AS t(i)"
        ).write_csv(str(path))


def write_arrays(path: Path, size: int) -> Job:
    """Write an .npz file of about ``size`` bytes, sorted by class; return a job that trains on it."""
    rows = size // (4 * FEATURES)
    source = np.random.default_rng(1)
    noise = source.standard_normal((4096, FEATURES), np.float32)
    centers = source.standard_normal((CLASSES, FEATURES), np.float32) / 10
    with zipfile.ZipFile(path, "w") as archive:
        for suffix, count in (("", rows), ("_test", 256)):
            labels = np.arange(count) * CLASSES // count
            with archive.open(f"y{suffix}.npy", "w", force_zip64=True) as file:
                npy.write_array(file, labels)
            with archive.open(f"x{suffix}.npy", "w", force_zip64=True) as file:
                header = {"descr": "<f4", "fortran_order": False, "shape": (count, FEATURES)}
                npy.write_array_header_1_0(file, header)
                for start in range(0, count, len(noise)):
                    part = labels[start : start + len(noise)]
                    file.write(
                        (np.roll(noise[: len(part)], start // len(noise)) + centers[part]).data
                    )
    return Job("mnist", {"data.source": "npz", "data.path": str(path), **MODEL})


class FirstStep(Contender):
    """Times `paramserver train` from its launch to its first step.

    Args:
        settings: The device and the cores.
        job: What to train.
        emptied: The data cache, if every round is to start without it.
        allowance: Seconds that are added to the result.

    Attributes:
        peak: The most anonymous memory that any process had, in MB.
    """

    def __init__(
        self, settings: Settings, job: Job, *, emptied: Path | None = None, allowance: float = 0.0
    ) -> None:
        self._cores = settings.cores
        self._job = job.with_keys({"device.select": settings.device})
        self._emptied = emptied
        self._allowance = allowance
        self.peak = 0.0

    async def prepare(self, case: Case) -> Prepared:
        """Fill the caches, unless they are to be empty."""
        if self._emptied is None:
            await self.run()
        return Prepared()

    async def measure(self) -> dict[str, float]:
        """Return the seconds to the first step; raises like `run`."""
        if self._emptied is not None:
            shutil.rmtree(self._emptied, ignore_errors=True)
        return {"seconds": await self.run() + self._allowance}

    async def wait_idle(self) -> None:
        """Write dirty pages, so that the next round does not wait for them."""
        await asyncio.to_thread(os.sync)

    async def run(self, train_for: float = 0.0) -> float:
        """Train for some seconds, and return the seconds to the first step.

        Raises:
            NotReady: The command failed or timed out.
        """
        start = time.time()
        async with running(self._job.command(), self._cores) as run:

            def trained() -> float | None:
                self.peak = max([self.peak, *_anonymous_megabytes(run.process.pid)])
                first = first_step(run.events)
                is_done = run.process.returncode == 0
                return first if first and (is_done or time.time() >= first + train_for) else None

            return await run.until(trained, "train") - start


def _anonymous_megabytes(launcher: int) -> Iterator[float]:
    """Yield the resident memory that no file backs, of a launcher and of each of its peers."""
    with contextlib.suppress(psutil.Error, OSError):
        # `Process.children` scans all processes, which would slow down the run.
        lists = Path(f"/proc/{launcher}/task").glob("*/children")
        for pid in (launcher, *(int(word) for path in lists for word in path.read_text().split())):
            memory = psutil.Process(pid).memory_info()
            yield (memory.rss - memory.shared) / 1e6


class ToParquet(Contender):
    """Converts a CSV file to Parquet with DuckDB's defaults."""

    def __init__(self, path: Path, settings: Settings) -> None:
        self._path = path
        self._threads = len(settings.cores)

    async def prepare(self, case: Case) -> Prepared:
        """Report the number of threads."""
        return Prepared(threads=self._threads)

    async def measure(self) -> dict[str, float]:
        """Return the seconds of the conversion, without the time to import DuckDB."""
        import duckdb

        target = self._path.with_suffix(".parquet")
        with duckdb.connect(config={"threads": self._threads}) as connection:
            connection.execute("SET enable_progress_bar = false")
            start = time.perf_counter()
            connection.read_csv(str(self._path)).write_parquet(str(target))
            seconds = time.perf_counter() - start
        target.unlink()
        return {"seconds": seconds}


class CachedRun(SteadyRun):
    """A `SteadyRun` that starts with the data cache either in or out of the page cache."""

    def __init__(self, cache: Path, settings: Settings, job: Job, *, evict: bool) -> None:
        super().__init__(settings, settings.cores, job)
        self._cache = cache
        self._evict = evict

    async def measure(self) -> dict[str, float]:
        """Evict or read the blocks, then return the seconds per example."""
        await asyncio.to_thread(self._set_page_cache)
        return await super().measure()

    def _set_page_cache(self) -> None:
        os.sync()  # dirty pages cannot be evicted
        for path in self._cache.rglob("*.safetensors"):
            with path.open("rb") as file:
                if self._evict:
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
                else:
                    file.read()


async def _run_csv(directory: Path, cache: Path, settings: Settings, reporter: Reporter) -> None:
    first = Case("csv/first", "s", target=1 / PARQUET_FACTOR)
    cached = Case("csv/cached", "s", target=1.0)
    if not any(map(reporter.selects, (first, cached))):
        return
    path = directory / "rows.csv"
    rounds = settings.rounds_or(ROUNDS, quick=1)
    write_csv(path, QUICK_CSV_BYTES if settings.quick else CSV_BYTES)
    reporter.note(f"csv: {path.stat().st_size / 1e6:,.0f} MB")
    job = Job(str(path), {"data.label": "label"})
    startup = FirstStep(settings, Job("digits"), allowance=CACHED_SECONDS)
    await startup.run()  # compiles the kernels
    ours = FirstStep(settings, job, emptied=cache)
    await compare(reporter, "data", [first], ours, {"duckdb": ToParquet(path, settings)}, rounds)
    if ours.peak:
        reporter.note(f"csv: at most {ours.peak:,.0f} MB of anonymous memory in a process")
    baseline = {f"digits + {CACHED_SECONDS:g} s": startup}
    await compare(reporter, "data", [cached], FirstStep(settings, job), baseline, rounds)
    path.unlink()
    shutil.rmtree(cache)


async def _run_arrays(directory: Path, cache: Path, settings: Settings, reporter: Reporter) -> None:
    memory = Case("large/memory", "MB", target=1.0)
    speed = Case("large/speed", "examples/s", work=1, target=SPEED_TARGET)
    evicted = Case("large/evicted", "examples/s", work=1)
    if not any(map(reporter.selects, (memory, speed, evicted))):
        return
    quick = settings.quick
    size = QUICK_ARRAY_BYTES if quick else ARRAY_BYTES
    if shutil.disk_usage(directory).free < 2.2 * size:
        raise NotReady(f"{directory} needs {2.2 * size / 1e9:.0f} GB of free space: set TMPDIR")
    large = write_arrays(directory / "large.npz", size)
    small = write_arrays(directory / "small.npz", QUICK_RESIDENT_BYTES if quick else RESIDENT_BYTES)
    preparing = FirstStep(settings, large)
    seconds = await preparing.run(train_for=0.5 if quick else 30.0)
    reporter.note(f"large: {size / 1e6:,} MB, {seconds:.1f} s to the first step when not cached")
    reporter.add_costs(memory, [preparing.peak], [MEMORY_BUDGET])
    baseline = {"in memory": SteadyRun(settings, settings.cores, small)}
    for case in (speed, evicted):
        ours = CachedRun(cache, settings, large, evict=case is evicted)
        await compare(reporter, "data", [case], ours, baseline, settings.rounds_or(ROUNDS, quick=1))


async def run(settings: Settings, reporter: Reporter) -> None:
    """Measure all cases with a private data cache."""
    with TemporaryDirectory(prefix="bench-") as name:
        directory = Path(name)
        cache = Path(name) / "cache"
        with patch.dict(os.environ, {DIRECTORY_VARIABLE: str(cache), SIZE_VARIABLE: "32GiB"}):
            await _run_csv(directory, cache, settings, reporter)
            await _run_arrays(directory, cache, settings, reporter)


SUITE = Suite(
    "data",
    "preparing a 1 GB CSV file vs. DuckDB; training on 10 GB vs. on data in memory",
    (
        "csv: from launch to the first step, without a recipe; DuckDB converts the file to Parquet",
        "large/memory: the most anonymous memory of any process, while preparing and training",
        "large/evicted: the prepared blocks are not in the page cache when the run starts",
    ),
    run,
)
