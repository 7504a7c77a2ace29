"""Our side of the suites that compute: an engine on the chosen device."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from benchmarks.harness.conversation import Conversation, Measured
from paramserver.base.wording import pluralize
from paramserver_kernels.factory import open_engine


def on_engine(make: Callable[..., Measured]) -> Callable[[Conversation], Awaitable[None]]:
    """Return a side that measures with what ``make`` returns for an engine."""

    async def answer(conversation: Conversation) -> None:
        settings = conversation.settings
        engine = open_engine(settings["device"])
        about = f"{engine.info}, {pluralize(settings['threads'], 'thread')}"
        await conversation.answer(about, make(engine, quick=settings["quick"]))

    return answer
