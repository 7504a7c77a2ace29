"""Frees the shadows of a client's worker once it leaves. A run's scheduler evicts its own workers."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from functools import partial

from paramserver.config import RUN_TABLE_SUFFIX
from paramserver.errors import ConnectionLost
from paramserver.rpc import Done, Request, Requester, Response, handles
from paramserver.shard.applier import Applier
from paramserver.shard.compression.messages import ReleaseShadows
from paramserver.shard.compression.shadows import MAX_HOLDERS
from paramserver.shard.store import SliceStore


class Departures:
    """Frees a worker's shadows when it releases them, or when the connection of its last pull closes.

    A worker that has only lost its connection gets the weights in full with its next pull.
    """

    def __init__(self, applier: Applier, store: SliceStore) -> None:
        self._applier = applier
        self._store = store
        self._watched: dict[tuple[str, str], Callable[[], None]] = {}  # cancels, the oldest first

    def watch(self, connection: Requester, table: str, worker: str) -> None:
        """Record that a worker has just been given shadows of a table on this connection."""
        if table.endswith(RUN_TABLE_SUFFIX):
            return
        key = table, worker
        self._watched.pop(key, lambda: None)()
        if len(self._watched) >= MAX_HOLDERS:
            self._free(*next(iter(self._watched)))
        self._watched[key] = connection.add_close_callback(partial(self._free, *key))

    @handles(ReleaseShadows)
    def _release(self, request: Request[ReleaseShadows]) -> Response:
        self._free(request.message.table, request.message.worker)
        return Response(Done())

    def _free(self, name: str, worker: str) -> None:
        self._watched.pop((name, worker), lambda: None)()
        if (table := self._store.tables.get(name)) is None:
            return
        shadows = [one.shadows for one in table.slices.values() if one.shadows is not None]

        def free(_: object) -> None:
            for one in shadows:
                one.free(worker)

        # On the applier's thread, so that it comes after any pull of the worker that is queued there.
        with contextlib.suppress(ConnectionLost):  # the shard is exiting
            self._applier.run_codec(free)
