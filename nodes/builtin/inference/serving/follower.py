"""Keeps a prediction service at the newest version in a run's output: ``serve --follow``.

The invariant is that each answer comes wholly from one version. A version is first read and verified
to its end, while the service answers with the previous one. The model is then updated on the thread
that computes the predictions, and a request is never split over two calls on that thread. For example,
a request of 5,000 rows takes five forward passes. If version 8 becomes ready during the second, all
five still use version 7, and the update runs before the next request.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from prometheus_client import Counter, Gauge

from nodes.builtin.inference.serving.live_model import LiveModel, LiveRows, RowDiff
from nodes.builtin.inference.serving.predictor import Predictor
from nodes.builtin.inference.serving.service import NAMESPACE, PredictionService
from nodes.builtin.inference.versions import checkpoint_model
from paramserver.base import echo, in_background
from paramserver.checkpoint import (
    MODEL_INFO_FILE,
    READ_BYTES,
    Checkpoint,
    ListedVersion,
    ObjectUrl,
    StorageCalls,
    Version,
    VersionReader,
    read_rows,
    read_weights,
)
from paramserver.config import RowBlock, TableRunSpec
from paramserver.errors import BadCheckpoint, ParamserverError, UnknownVersion, UserError
from paramserver_kernels.engine.interface import Engine

T = TypeVar("T")

FOLDER_POLL_INTERVAL = 0.1
"""Seconds between two listings of the versions in a folder."""
STORE_POLL_INTERVAL = 0.5
"""Seconds between two listings of the versions in an object store, which charges for each listing."""
ERROR_DELAY = 2.0
"""Seconds until the next poll after one that failed."""
RETRY_DAMAGED = 60.0
"""Seconds after which a damaged newest version is read again, as a copy may have been unfinished."""
STORAGE_TIMEOUT = 60.0


class _Served(NamedTuple):
    """The version that a service answers with."""

    version: Version
    checkpoint: Checkpoint
    model: LiveModel
    predictor: Predictor


class Follower:
    """Loads each new version of a follow run into a prediction service, for ``serve --follow``.

    It only reads the run's output, and does not connect to the cluster.

    Args:
        output: The run's directory or URL, which need not exist yet.
        service: The service that answers with the versions, and exports their metrics.
        engine: The device to compute on; None for NumPy.
    """

    def __init__(self, output: Path, service: PredictionService, engine: Engine | None) -> None:
        self._output = output
        self._service = service
        self._engine = engine
        self._reader = VersionReader(output)
        # At a lower priority, a busy service would starve the reads of new versions.
        self._calls = StorageCalls(None, STORAGE_TIMEOUT, niceness=0)
        self._served: _Served | None = None
        self._older: list[Version] = []
        self._damaged: list[Version] = []
        self._unreadable: set[str] = set()
        self._retry_at = 0.0
        self._failure = ""
        options: dict[str, Any] = {"namespace": NAMESPACE, "registry": service.registry}
        self._number = Gauge("version", "The version that is served; 0 for none.", **options)
        self._age = Gauge("version_age_seconds", "Time since its commit.", **options)
        self._age.set(math.nan)
        self._stale = Gauge("version_stale", "1 if the newest version is not served.", **options)
        self._loads = Counter("version_loads", "Versions by what was read.", ["kind"], **options)
        self._skips = Counter("damaged_versions", "Versions skipped as damaged.", **options)

    async def run(self, stop: asyncio.Event) -> None:
        """Call `poll` until ``stop`` is set, which also interrupts it; raises like `poll`."""
        with contextlib.closing(self._calls):
            async with in_background(self._keep_polling()) as polling:
                polling.add_done_callback(lambda _: stop.set())
                await stop.wait()
                if polling.done():
                    polling.result()

    async def _keep_polling(self) -> None:
        is_remote = isinstance(self._output, ObjectUrl)
        interval = STORE_POLL_INTERVAL if is_remote else FOLDER_POLL_INTERVAL
        await self.poll()
        if self._served is None:  # a mistyped path would otherwise look like success
            echo(f"{self._output}: waiting for a version from `paramserver train --follow`")
        while True:
            await asyncio.sleep(ERROR_DELAY if self._failure else interval)
            await self.poll()

    async def poll(self) -> None:
        """Switch the service to the newest intact version. If that fails, it keeps its current one.

        Raises:
            UserError: The first version has a model that cannot be served.
        """
        try:
            if self._failure:  # a call that timed out may still use the old reader
                self._reader = await self._calls.run(VersionReader, self._output)
            with contextlib.suppress(UnknownVersion):  # it was collected, so a newer one exists
                await self._take_up_newest()
        except ParamserverError as error:
            if self._served is None and isinstance(error, UserError):
                raise
            self._stale.set(1)
            if str(error) != self._failure:
                echo(f"warning: cannot follow {self._output}, and will keep trying: {error}")
            self._failure = str(error)
        else:
            self._failure = ""

    async def _take_up_newest(self) -> None:
        listed = await self._calls.run(self._reader.list)
        self._report_listed_damage(listed)
        served = self._served.version if self._served else None
        if any(one.version == served and one.state == "undone" for one in listed):
            self._older = []
        versions = [one.version for one in listed if one.state == "ok"]
        for index, version in enumerate(versions):
            # The service must not go back in time merely because the output is being deleted.
            if version == served or version in self._older:
                break
            if await self._try_version(version, is_newest=index == 0):
                served = version
                self._older = versions[index + 1 :]
                break
        is_newest = bool(listed) and listed[0].version == served
        if is_newest and self._unreadable and self._served is not None:
            checkpoint = self._served.checkpoint
            listing = await self._calls.run(checkpoint.log.listing)
            is_newest = listing.newest == checkpoint.position
        self._stale.set(not is_newest)

    def _report_listed_damage(self, listed: Sequence[ListedVersion]) -> None:
        """Report, once each, the manifests that are unreadable and the versions that were given up."""
        unreadable = set(map(str, self._reader.unreadable))
        for damage in sorted(unreadable - self._unreadable):
            self._report_skipped("a version", damage)
        self._unreadable = unreadable
        self._damaged = [one.version for one in listed if one.version in self._damaged]
        for version, _, state in listed:
            if state == "damaged" and version not in self._damaged:
                self._damaged.append(version)
                self._report_skipped(f"version {version.number}", "the run has found it damaged")

    async def _try_version(self, version: Version, *, is_newest: bool) -> bool:
        """Serve a version, or return False if it is damaged."""
        is_known = version in self._damaged
        if is_known and not (is_newest and time.monotonic() >= self._retry_at):
            return False
        try:
            await self._take_up(version)
        except BadCheckpoint as error:
            self._retry_at = time.monotonic() + RETRY_DAMAGED
            if not is_known:
                self._damaged.append(version)
                self._report_skipped(f"version {version.number}", str(error))
            return False
        return True

    def _report_skipped(self, name: str, damage: str) -> None:
        self._skips.inc()
        echo(f"warning: skipping {name}: {damage}")

    async def _take_up(self, version: Version) -> None:
        new = await self._calls.run(self._reader.open, version.number)
        if new.version != version:
            raise UnknownVersion(f"{self._output} has just been replaced")
        weights = await self._read(new, read_weights, new, size=_own_bytes(new))
        held = self._served
        if held is not None and _model_identity(held.checkpoint) == _model_identity(new):
            model = held.model
            predictor = held.predictor
            kind, changes = await self._read_changes(held.checkpoint, new, model.tables)
        else:
            saved = await self._read(new, checkpoint_model, new, weights)
            tables = {
                name: LiveRows(spec) for name, spec in new.manifest.table_spec().sparse_tables
            }
            model = await self._service.batcher.between_batches(
                lambda: LiveModel(self._output, saved, tables, self._engine)
            )
            predictor = await asyncio.to_thread(Predictor, model, model.forward)
            for store, table in enumerate(tables.values()):
                await self._scan(new, store, table, table.write)
            kind = "full"
            changes = {name: [] for name in tables}
        await self._service.batcher.between_batches(
            lambda: model.update(version.number, new.step, weights, changes)
        )
        self._service.batcher.predictor = predictor
        self._served = _Served(version, new, model, predictor)
        self._loads.labels(kind).inc()
        self._number.set(version.number)
        self._age.set_function(lambda: max(time.time() - version.time, 0))
        origin = f", restored from version {version.restored_from}" if version.restored_from else ""
        echo(f"serving version {version.number} of run {new.spec.name}{origin}")

    async def _read_changes(
        self, held: Checkpoint, new: Checkpoint, tables: Mapping[str, LiveRows]
    ) -> tuple[str, dict[str, list[RowBlock]]]:
        """Return what was read, "increment" or "full", and the changed rows of each table."""
        blocks = await self._read(new, self._reader.changes, held, new, size=_own_bytes(new))
        changes = {}
        for store, (name, table) in enumerate(tables.items()):
            if blocks is not None:
                changes[name] = [await asyncio.to_thread(table.narrow, blocks[store])]
            else:
                diff = await asyncio.to_thread(RowDiff, table.store)
                await self._scan(new, store, table, diff.compare)
                changes[name] = await asyncio.to_thread(diff.changes)
        return "full" if blocks is None else "increment", changes

    async def _scan(
        self, checkpoint: Checkpoint, store: int, table: LiveRows, use: Callable[[RowBlock], None]
    ) -> None:
        """Pass all rows of a checkpoint's sparse table to ``use``, a few megabytes at a time."""
        blocks = map(table.narrow, read_rows(checkpoint, store))
        while (block := await self._read(checkpoint, lambda: next(blocks, None))) is not None:
            # A storage call may outlive its timeout, so it must not touch the served rows itself.
            await asyncio.to_thread(use, block)

    async def _read(
        self,
        checkpoint: Checkpoint,
        call: Callable[..., T],
        *arguments: object,
        size: int = READ_BYTES,
    ) -> T:
        """Make a blocking call that reads about ``size`` bytes of a checkpoint, with a timeout."""
        reader = self._reader

        def read() -> T:
            with reader.reading(checkpoint):
                return call(*arguments)

        return await self._calls.run(read, size=size)


def _own_bytes(checkpoint: Checkpoint) -> int:
    """Return the size of the slices' files that a checkpoint does not inherit from earlier ones."""
    return sum(
        file.size for one in checkpoint.manifest.slices for file in one.files if not file.age
    )


def _model_identity(checkpoint: Checkpoint) -> tuple[object, ...]:
    """Return what two checkpoints must share for one's model to be updated to the other's."""
    spec = checkpoint.spec_as(TableRunSpec)
    info = checkpoint.manifest.opaque.get(MODEL_INFO_FILE)
    return spec.name, spec.table.rows, spec.recipe.get("model"), spec.recipe.get("data"), info
