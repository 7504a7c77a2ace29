"""The role that runs our implementation in the compute benchmarks."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from paramserver.base.wording import pluralize
from paramserver_kernels.factory import open_engine
from scripts.benchmarks.harness.channel import ParentChannel, Workload


def engine_role(
    create_workload: Callable[..., Workload],
) -> Callable[[ParentChannel], Awaitable[None]]:
    """Return a role that opens the selected device and times ``create_workload(engine)``."""

    async def role(channel: ParentChannel) -> None:
        settings = channel.settings
        engine = open_engine(settings["device"])
        description = f"{engine.info}, {pluralize(settings['threads'], 'thread')}"
        await channel.serve_requests(description, create_workload(engine, quick=settings["quick"]))

    return role
