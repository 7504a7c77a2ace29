"""Starts our implementation, and those baselines of a suite that are installed and work."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

from paramserver.base.wording import pluralize
from paramserver.errors import NotReady, ParamserverError
from paramserver_kernels.factory import open_engine
from scripts.benchmarks.harness.channel import ParentChannel, Workload
from scripts.benchmarks.harness.comparison import compare
from scripts.benchmarks.harness.frameworks import is_installed
from scripts.benchmarks.harness.processes import Children
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case
from scripts.benchmarks.harness.suite import Settings


async def compare_kernels(
    suite: str, names: Sequence[str], cases: Sequence[Case], settings: Settings, reporter: Reporter
) -> None:
    """Measure ``cases`` with the suite's role "ours", and with each of the roles in ``names``.

    A baseline's name is its package, optionally followed by a mode, as in ``torch.compile``. A baseline
    that is missing or fails to start is reported and skipped.

    Raises:
        ParamserverError: Our implementation failed to start, or every baseline did.
    """
    async with Children(f"kernels.{suite}", settings) as children:
        ours = await children.start("ours")
        reporter.note(f"ours: {ours.description}")
        baselines = {}
        for name in (name for name in names if is_installed(name.partition(".")[0], reporter)):
            try:
                baselines[name] = await children.start(name, ours=False)
                reporter.note(f"baseline: {baselines[name].description}")
            except ParamserverError as error:
                reporter.note(f"{name} is skipped: {error}")
        if not baselines:
            raise NotReady(f"{suite} needs one of these baselines: {', '.join(names)}")
        await compare(reporter, suite, cases, ours, baselines, settings.rounds)


def engine_role(
    create_workload: Callable[..., Workload], device: str | None = None
) -> Callable[[ParentChannel], Awaitable[None]]:
    """Return a role that opens ``device``, or the selected one, and times a workload on it."""

    async def role(channel: ParentChannel) -> None:
        settings = channel.settings
        engine = open_engine(device or settings["device"])
        description = f"{engine.info}, {pluralize(settings['threads'], 'thread')}"
        await channel.serve_requests(description, create_workload(engine, quick=settings["quick"]))

    return role
