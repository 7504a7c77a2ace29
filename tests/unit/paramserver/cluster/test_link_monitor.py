"""Detection of successors that replication cannot reach."""

import pytest

from paramserver.base.identity import ChainOwner, PeerId
from paramserver.cluster.sender import LinkMonitor, ReplicationLink
from paramserver.errors import NotReady, OutOfMemory, Unreachable

FAILURE_TIMEOUT = 7.0
COMMANDS, CHANGES = (
    ReplicationLink(PeerId("a", 1), owner)
    for owner in (ChainOwner("run", "t"), ChainOwner("table", "t"))
)
SNAPSHOTS = CHANGES._replace(snapshots=True)


def test_link_is_unreachable_after_sustained_failures() -> None:
    now = [0.0]
    monitor = LinkMonitor(lambda: now[0], FAILURE_TIMEOUT)
    for at in (0.0, FAILURE_TIMEOUT - 0.1):
        now[0] = at
        monitor.record_failure(COMMANDS, Unreachable("refused"))
    assert not monitor.unreachable
    monitor.record_failure(COMMANDS, NotReady("its map is older"))
    for at in (FAILURE_TIMEOUT, 2 * FAILURE_TIMEOUT - 0.1):
        now[0] = at
        monitor.record_failure(COMMANDS, Unreachable("refused"))
    assert not monitor.unreachable, "a reply reset the timer"
    now[0] = 2 * FAILURE_TIMEOUT
    monitor.record_failure(COMMANDS, Unreachable("refused"))
    assert monitor.unreachable == (COMMANDS,)
    monitor.reset(COMMANDS)
    assert not monitor.unreachable


@pytest.mark.parametrize("link", [CHANGES, SNAPSHOTS])
def test_out_of_memory_is_tracked_per_link(
    link: ReplicationLink,
) -> None:
    now = [0.0]
    monitor = LinkMonitor(lambda: now[0], FAILURE_TIMEOUT)
    for at in (0.0, FAILURE_TIMEOUT):
        now[0] = at
        monitor.record_failure(link, OutOfMemory("no memory for 4096 more bytes"))
        for other in {COMMANDS, CHANGES, SNAPSHOTS} - {link}:
            monitor.reset(other)
    assert monitor.unreachable == (link,)
    monitor.forget(CHANGES.owner)
    assert not monitor.unreachable
