"""One preview serves all waiting newcomers, and is kept until they have fetched it."""

from paramserver.base import PeerId
from paramserver.scheduler.dispatch.previews import CHECKPOINT, Previews
from paramserver.scheduler.messages import Cursor, Preview

A, B, C, D = (PeerId(name, 1) for name in "abcd")


def test_preview_is_shared_and_kept_while_it_is_fetched() -> None:
    previews = Previews()
    previews.update({B: 1}, A, resumed=False)
    assert not previews.update({B: 1, C: 1}, A, resumed=False)
    previews.record_saved(Preview(2, A))
    previews.update({B: 1, C: 1}, A, resumed=False)
    assert previews.assigned == {B: (2, A), C: (2, A)}
    previews.update({C: 1, D: 1}, A, resumed=False)
    assert (previews.requested, previews.in_use) == ((3, A), [2, 3])
    previews.update({}, A, resumed=False)
    assert (previews.requested, previews.in_use) == (None, [])


def test_new_source_is_asked_under_a_new_number() -> None:
    previews = Previews()
    previews.update({C: 1}, A, resumed=False)
    previews.update({C: 1}, B, resumed=False)
    previews.record_saved(Preview(2, A))
    previews.update({C: 1}, B, resumed=False)
    assert (previews.requested, previews.assigned) == ((3, B), {})


def test_checkpoint_is_the_preview_until_a_resumed_run_has_taken_a_step() -> None:
    previews = Previews()
    previews.update({B: 1}, A, resumed=True)
    previews.cursor = Cursor([1, 5], 5)
    previews.update({C: 1}, A, resumed=True)
    assert (previews.requested, previews.assigned) == ((2, A), {B: CHECKPOINT})
