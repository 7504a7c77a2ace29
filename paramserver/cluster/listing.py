"""Lists a cluster's active and queued runs for status documents."""

from __future__ import annotations

from collections.abc import Collection
from typing import TypedDict

from paramserver.cluster.coordination.members import MemberInfo
from paramserver.cluster.map import ClusterMap


class ListedRun(TypedDict):
    """An active run.

    Attributes:
        name: The run's name.
        attempt: Its current attempt.
        task: Its kind of task.
        scheduler: The name of the peer that serves it, whose status document has its progress.
        workers: The names of the workers that are allotted to it.
        waits_for: Set while other runs have all the workers that could compute for it, or
            while it is paused for lack of a driver.
    """

    name: str
    attempt: int
    task: str
    scheduler: str
    workers: list[str]
    waits_for: str | None


class ListedQueuedRun(TypedDict):
    """A queued run: its ``name``, and what it ``waits_for``, such as "2 workers, has 1"."""

    name: str
    waits_for: str


def list_active(cluster_map: ClusterMap, members: Collection[MemberInfo]) -> list[ListedRun]:
    """Return the active runs, the oldest first."""
    return [
        ListedRun(
            name=run.name,
            attempt=run.attempt,
            task=run.task,
            scheduler=cluster_map.members[run.chain[0]].name,
            workers=sorted(
                run.workers
                if run.workers is not None
                else (member.name for member in members if member.serves(run.name, run.task))
            ),
            waits_for=run.waits_for,
        )
        for run in cluster_map.runs.values()
    ]


def list_queued(cluster_map: ClusterMap) -> list[ListedQueuedRun]:
    """Return the queued runs in the order of their submission."""
    return [ListedQueuedRun(name=run.name, waits_for=run.waits_for) for run in cluster_map.queue]
