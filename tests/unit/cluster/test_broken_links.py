"""Which members are cut off from this one."""

import pytest

from paramserver.base.identity import PeerId
from paramserver.base.timing import REPORT_UNREACHABLE_AFTER
from paramserver.cluster.broken_links import BrokenLinks, Feed
from paramserver.errors import NotReady, OutOfMemory, Unreachable

COMMANDS, CHANGES = (Feed(PeerId("a", 1), table) for table in (None, "t"))
IMAGES = CHANGES._replace(images=True)


def test_a_member_is_cut_off_if_it_is_never_reached_for_a_while() -> None:
    now = [0.0]
    broken = BrokenLinks(lambda: now[0])
    for at in (0.0, REPORT_UNREACHABLE_AFTER - 0.1):
        now[0] = at
        broken.failed(COMMANDS, Unreachable("refused"))
    assert not broken.cut_off
    broken.failed(COMMANDS, NotReady("its map is older"))
    for at in (REPORT_UNREACHABLE_AFTER, 2 * REPORT_UNREACHABLE_AFTER - 0.1):
        now[0] = at
        broken.failed(COMMANDS, Unreachable("refused"))
    assert not broken.cut_off, "it has answered meanwhile"
    now[0] = 2 * REPORT_UNREACHABLE_AFTER
    broken.failed(COMMANDS, Unreachable("refused"))
    assert broken.cut_off == (COMMANDS,)
    broken.forget(COMMANDS)
    assert not broken.cut_off


@pytest.mark.parametrize("feed", [CHANGES, IMAGES])
def test_a_member_that_lacks_memory_is_cut_off_though_it_takes_something_else(feed: Feed) -> None:
    now = [0.0]
    broken = BrokenLinks(lambda: now[0])
    for at in (0.0, REPORT_UNREACHABLE_AFTER):
        now[0] = at
        broken.failed(feed, OutOfMemory("no memory for 4096 more bytes"))
        for other in {COMMANDS, CHANGES, IMAGES} - {feed}:
            broken.forget(other)
    assert broken.cut_off == (feed,)
    broken.forget_table("t")
    assert not broken.cut_off
