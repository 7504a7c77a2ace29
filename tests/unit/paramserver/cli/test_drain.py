"""How `paramserver drain` chooses its peer, and when it warns."""

from __future__ import annotations

import pytest

from paramserver.cli.drain import _find, _is_last_worker
from paramserver.coordination.member_info import MemberInfo
from paramserver.errors import UserError

SHARD = MemberInfo(name="s1", incarnation=1, address="a:1", roles=["shard"])
WORKER = MemberInfo(name="w1", incarnation=1, address="a:2", roles=["worker"])


def test_wrong_name_lists_the_peers_that_can_be_drained() -> None:
    members = [WORKER, SHARD, MemberInfo(name="trainer", incarnation=1, address="a:3", driver=True)]
    with pytest.raises(UserError, match=r"named 'trainer'; it has s1, w1$"):
        _find("trainer", members)


def test_drained_workers_do_not_replace_the_last_one() -> None:
    drained = MemberInfo(name="w2", incarnation=1, address="a:3", roles=["worker"], leaving=True)
    assert _is_last_worker(WORKER, [SHARD, WORKER, drained])
    assert not _is_last_worker(SHARD, [SHARD, WORKER])
    assert not _is_last_worker(
        WORKER, [WORKER, MemberInfo(name="w2", incarnation=1, address="a:3", roles=["worker"])]
    )
