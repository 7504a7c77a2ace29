"""Handles versioned tables; `paramserver.shard.dense.versions` has their rules."""

from __future__ import annotations

from functools import partial

from paramserver.errors import (
    BadMessage,
    NotReady,
    Rejected,
)
from paramserver.rpc import (
    HandlerResult,
    Request,
    Response,
    handles,
)
from paramserver.shard import replies
from paramserver.shard.dense.versions import claim_table, next_version, write_version
from paramserver.shard.handlers.base import ShardHandlers
from paramserver.shard.messages import (
    COMMIT_SLICE,
    AwaitVersion,
    ClaimReply,
    ClaimTable,
    PullReply,
    PullVersion,
    VersionReply,
    WriteVersion,
)
from paramserver.shard.slice import Slice
from paramserver.shard.table import ShardTable


class VersionHandlers(ShardHandlers):
    """Lets one writer publish versions, and readers wait for them and pull them."""

    def _find_versioned(
        self, request: Request[ClaimTable | WriteVersion | AwaitVersion | PullVersion]
    ) -> tuple[ShardTable, list[Slice]]:
        message = request.message
        table, slices = self._find(request, message.table, message.slices)
        if not table.spec.is_versioned:
            raise Rejected(f"table {table.name!r} has no versions: create it with versioned=True")
        if isinstance(message, ClaimTable | AwaitVersion) and slices[0].index != COMMIT_SLICE:
            raise BadMessage(f"only slice {COMMIT_SLICE} knows the version of table {table.name!r}")
        table.raise_if_restoring(slices)
        return table, slices

    @handles(ClaimTable)
    def _claim_table(self, request: Request[ClaimTable]) -> HandlerResult:
        table, slices = self._find_versioned(request)
        claim_table(table, slices[0], request.message)
        response = Response(ClaimReply(slices[0].vectors.owner, next_version(slices[0])))
        return self._after_commit(request, table, slices, lambda: response)

    @handles(WriteVersion)
    def _write_version(self, request: Request[WriteVersion]) -> HandlerResult:
        table, slices = self._find_versioned(request)
        layout = self._store.layouts.packed_arrays(table)
        write_version(table, slices, request.message, self._body(request, slices), layout)
        request.keep().release()  # the next body can arrive while this one is replicated
        self._applier.published.notify(table.name)
        response = Response(VersionReply(request.message.version))
        return self._after_commit(request, table, slices, lambda: response)

    @handles(AwaitVersion)
    def _await_version(self, request: Request[AwaitVersion]) -> HandlerResult:
        message = request.message
        table, slices = self._find_versioned(request)

        def reply(_: bool) -> HandlerResult:
            newest = slices[0].current
            response = Response(VersionReply(None if newest is None else newest.step))
            return self._after_commit(request, table, slices, lambda: response, confirm=True)

        reached = partial(replies.has_reached, table, slices, message.minimum, uncommitted=False)
        return self._reply_when(request, table, reached, reply, message.wait, extend=False)

    @handles(PullVersion)
    def _pull_version(self, request: Request[PullVersion]) -> HandlerResult:
        """Reply with a published version, once the backups confirm that this shard is the primary.

        A read lease would not do. A deposed primary may still have a dead writer's tentative version,
        under the number that the next writer has since published at the new primary.
        """
        table, slices = self._find_versioned(request)
        if any(slice_.current is None for slice_ in slices):
            raise NotReady(f"table {table.name!r} {replies.why_unreadable(table, slices, None)}")
        found, body = replies.weights_of(
            slices, request.message.version, uncommitted=True, ranges=request.message.ranges
        )
        is_kept = all(one.step == request.message.version for one in found)
        pulled = Response(PullReply(is_kept, found), body if is_kept else ())

        def reply() -> Response:
            request.require_room(body=pulled.body)
            return pulled

        return self._after_commit(request, table, slices, reply, confirm=True)
