"""A worker names exactly the steps whose code it cannot know the main worker to have completed."""

from __future__ import annotations

import pytest

from nodes.frameworks.member.skipped import SkippedCode
from paramserver.base import PeerId
from paramserver.scheduler.gaps import MAX_GAPS, Gap, describe_gaps, merge_gaps


@pytest.mark.parametrize(
    ("returned_before", "is_shared", "gaps"),
    [(None, True, [(9, 9)]), (5, True, [(5, 5), (9, 9)]), (None, False, [(1, 1), (9, 9)])],
    ids=["after the check-in", "files on their way", "variables not shared"],
)
def test_incomplete_code_becomes_a_gap(
    returned_before: int | None, is_shared: bool, gaps: list[Gap]
) -> None:
    skipped = SkippedCode(PeerId("main", 1))
    for step in (1, 4, 5):
        skipped.skip(step, has_variables=step == 1)
    skipped.check_in()
    skipped.skip(9, has_variables=False)
    skipped.complete(returned_before)
    if is_shared:
        skipped.variables_shared()
    assert not skipped.gaps
    skipped.give_up()
    assert skipped.gaps == gaps


def test_too_many_gaps_are_joined_where_they_are_closest() -> None:
    gaps = [(10 * index, 10 * index) for index in range(MAX_GAPS)]
    assert merge_gaps([*gaps, (13, 14)]) == [gaps[0], (10, 14), *gaps[2:]]


def test_the_warning_names_the_steps() -> None:
    assert "in step 3:" in describe_gaps([(3, 3)])
    assert "in steps 3 to 4, 9:" in describe_gaps(merge_gaps([(9, 9), (4, 4), (3, 3)]))
