"""A deferred response ends with its condition, an error, its timeout or its connection."""

import asyncio

import pytest

from paramserver.base.waiting import Notifier
from paramserver.errors import ConnectionLost, Moved
from paramserver.rpc.inprocess import LoopbackChannel
from paramserver.rpc.long_poll import DeferredResponse, LongPoll
from paramserver.rpc.receive_budget import ReceiveBudget
from paramserver.rpc.requests import HandlerResult, Request, Response, await_response
from tests.harness.wire import ME, Query, Reply, in_virtual_time


@pytest.mark.parametrize("in_task", [False, True])
@pytest.mark.parametrize("end", ["ready", "timeout", "moved", "closed"])
@in_virtual_time
async def test_poll_lasts_while_a_transfer_does_and_leaves_nothing(end: str, in_task: bool) -> None:
    changes = Notifier()
    budget = ReceiveBudget()
    state = "waiting"
    sent = 0

    def is_ready() -> bool:
        if state == "moved":
            raise Moved("elsewhere")
        return state == "ready"

    def handler(request: Request[Query]) -> HandlerResult:
        poll = LongPoll(request, is_ready, changes, 2.0, lambda: sent)
        later = DeferredResponse(poll, lambda met: Response(Reply("ready" if met else "timeout")))
        return await_response(later) if in_task else later

    channel = LoopbackChannel(ME, handler, budget)
    asked = asyncio.create_task(channel.request(Query("x"), [b"body"], timeout=3.0))
    for _ in range(5):
        await asyncio.sleep(1.0)
        sent += 1
        changes.notify()
    assert not asked.done()
    assert budget.held
    state = end
    changes.notify()
    if end == "closed":
        await channel.close()
    if end in ("ready", "timeout"):
        assert await asked == Reply(end)
    else:
        with pytest.raises(Moved if end == "moved" else ConnectionLost):
            await asked
    await channel.close()
    assert not budget.held
    assert "0 waiters" in repr(changes)
