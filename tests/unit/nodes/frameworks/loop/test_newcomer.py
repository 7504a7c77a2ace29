"""A newcomer seeks while the members train, and asks for their state only once it has caught up."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from nodes.frameworks.loop.catch_up import CatchUpEstimate
from paramserver.errors import RunEnded, TryAgain, UserError
from tests.harness.numpy_scripts.adapter import Model, NumpyRun
from tests.harness.previews import FollowingGroup, RecordingGroup
from tests.harness.scripts import SavingGroup
from tests.unit.nodes.frameworks.loop import test_catching_up as scripts
from tests.unit.nodes.frameworks.loop.test_contract import BATCHES, alone, epoch, step


class Stream:
    """Data without a length or a state, each of whose batches takes a newcomer ``seconds``.

    Attributes:
        late: The batches that the newcomer has drawn between its admission and its first step.
    """

    def __init__(
        self, batches: int, group: FollowingGroup | None = None, seconds: float = 0
    ) -> None:
        self.late = 0
        self.has_trained = False
        self._batches = batches
        self._group = group
        self._seconds = seconds

    def __iter__(self) -> Iterator[Any]:
        for number in range(self._batches):
            if self._group is not None:
                self._group.now += self._seconds
                self.late += self._group.admitted is not None and not self.has_trained
            yield BATCHES[0] * number


def train(stream: Stream, epochs: int = 1, accumulate: int = 1) -> float:
    model = Model(1)
    run = NumpyRun(model)
    for _ in run.epochs(epochs):
        for batch in run.steps(stream, accumulate=accumulate):
            stream.has_trained = True
            step(run, batch)
    return float(model.weights[0])


def record(directory: Path, script: Callable[[], Any]) -> tuple[RecordingGroup, Any]:
    recording = RecordingGroup(directory)
    return recording, alone(lambda _: script(), recording)


def follow(group: FollowingGroup, script: Callable[..., Any], *arguments: Any) -> Any:
    with group.virtual_time():
        return alone(lambda _: script(*arguments), group)


@pytest.mark.parametrize("accumulate", [1, 3])
def test_the_members_pause_does_not_grow_with_the_position(accumulate: int, tmp_path: Path) -> None:
    recording, expected = record(tmp_path, lambda: train(Stream(90 * accumulate), 1, accumulate))
    for position in (6, 60):
        group = FollowingGroup(recording, position, interval=accumulate)
        stream = Stream(90 * accumulate, group, seconds=0.25)
        assert follow(group, train, stream, 1, accumulate) == expected
        assert stream.late == 2 * accumulate  # of the members' last step, and of its own first one
        assert group.said == []


def test_a_slow_newcomer_says_so_and_never_asks_for_the_state(tmp_path: Path) -> None:
    recording, _ = record(tmp_path, lambda: train(Stream(40)))
    group = FollowingGroup(recording, 10, interval=1)
    with pytest.raises(RunEnded):
        follow(group, train, Stream(40, group, seconds=1))
    (said,) = group.said
    assert said.startswith("is 10 batches behind, and cannot catch up")
    assert group.admitted is None


def test_a_slow_newcomer_joins_at_the_start_of_the_next_epoch(tmp_path: Path) -> None:
    recording, expected = record(tmp_path, lambda: train(Stream(30), 2))
    group = FollowingGroup(recording, 10, interval=1)
    stream = Stream(30, group, seconds=1)
    with pytest.raises(TryAgain, match=r"cannot catch up.*waits for the next epoch"):
        follow(group, train, stream, 2)
    assert follow(group, train, stream, 2) == expected
    assert (group.admitted, stream.late) == (31, 1)


def test_a_newcomer_never_closes_an_epoch_that_it_has_not_trained(tmp_path: Path) -> None:
    closed = []

    def script(group: FollowingGroup | None = None) -> None:
        run = NumpyRun(Model(1))
        for number in run.epochs(3):
            if group is not None:
                group.now += 6 * 8
            epoch(run)
            closed.append(number)

    recording, _ = record(tmp_path, script)
    group = FollowingGroup(recording, 1)
    closed.clear()
    with pytest.raises(TryAgain, match="before the end of the epoch"):
        follow(group, script, group)
    assert (closed, group.admitted) == ([], None)


@pytest.mark.parametrize("has_plain_loop", [False, True])
def test_short_epochs_do_not_keep_a_newcomer_out(has_plain_loop: bool, tmp_path: Path) -> None:
    def script(group: FollowingGroup | None = None) -> float:
        model = Model(1)
        run = NumpyRun(model)
        if group is not None:
            group.now += 2  # for its set-up, in which the members pass 32 boundaries
        for _ in range(14) if has_plain_loop else run.epochs(14):
            epoch(run)
        return float(model.weights[0])

    recording, expected = record(tmp_path, script)
    for first in range(5):
        group = FollowingGroup(recording, first, interval=1 / 16)
        assert follow(group, script, group) == expected
        assert group.admitted in range(first + 32, first + 32 + 8)


def test_the_members_speed_decides_at_once_whether_to_open_their_epoch(tmp_path: Path) -> None:
    def script() -> None:
        run = NumpyRun(Model(1))
        for _ in run.epochs(2):
            epoch(run, batches=[BATCHES[0]] * 12)

    recording, _ = record(tmp_path, script)
    for interval, admitted in ((1, 3), (1 / 2, 12)):  # the next step, or the next epoch
        group = FollowingGroup(recording, 2, interval)
        follow(group, script)
        assert group.admitted == admitted


def test_the_members_report_their_speed_without_the_first_step_of_a_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    times = iter([100, 100.5, 101, 200, 200.25, 200.5])
    clock = SimpleNamespace(monotonic=lambda: next(times))
    monkeypatch.setattr("nodes.frameworks.loop.script.time", clock)
    speeds = []
    group = RecordingGroup(tmp_path)
    monkeypatch.setattr(group, "report_cursor", lambda one: speeds.append(one.steps_per_second))
    alone(lambda _: train(Stream(3), 2), group)
    assert speeds == [0, 2, 2, 2, 4, 4]


def test_a_newcomer_seeks_early_in_an_iterator_that_spans_the_epochs(tmp_path: Path) -> None:
    def script(stream: Stream) -> int:
        run = NumpyRun(Model(1))
        batches = iter(stream)
        for _ in run.epochs(20):
            if group is not None:
                return run.step - int(next(batches).flat[0])
            for batch in run.steps(batches):
                step(run, batch)
                if batch.index == 3:
                    break
        return 0

    group: FollowingGroup | None = None
    recording, _ = record(tmp_path, lambda: script(Stream(80)))
    group = FollowingGroup(recording, 41, interval=1)
    lacking = follow(group, script, Stream(80, group, seconds=0.25))
    assert (group.admitted, lacking) == (56, 1)


def test_batches_that_differ_after_the_preview_are_noticed(tmp_path: Path) -> None:
    def script(group: FollowingGroup | None = None) -> None:
        run = NumpyRun(Model(1))
        batches = [BATCHES[0] * number for number in range(12)]
        if group is not None:
            group.now += 4 * 8
            batches[4] = batches[5]
        epoch(run, batches=batches)

    recording, _ = record(tmp_path, script)
    group = FollowingGroup(recording, 2)
    with pytest.raises(UserError, match="cannot continue after batch 8"):
        follow(group, script, group)


@pytest.mark.parametrize(
    "script",
    [
        scripts.schedule_from_the_step,
        scripts.phases_with_a_number_of_steps,
        scripts.reference_copied_after_prepare,
        scripts.second_name_for_an_epochs_totals,
        scripts.labels_between_two_loops,
    ],
)
def test_every_preview_leads_to_the_same_result(script: Any, tmp_path: Path) -> None:
    recording, expected = record(tmp_path, lambda: script("a"))
    results = []
    for first, interval in itertools.product(range(len(recording.boundaries)), (8, 1 / 4)):
        with contextlib.suppress(RunEnded):
            results.append(follow(FollowingGroup(recording, first, interval), script, "b"))
    assert len(results) > len(recording.boundaries)
    assert all(result == expected for result in results)


def test_a_preview_has_large_values_only_if_the_script_may_need_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    size = 100_000

    def script() -> None:
        run = NumpyRun(Model(1))
        run.state.labels = np.zeros(size, np.uint8)
        for _ in range(2):
            for batch in run.steps(BATCHES):
                step(run, batch)
                run.state.weights = np.zeros(2 * size, np.uint8)

    monkeypatch.setattr("nodes.frameworks.state.script.MAX_LIGHT_BYTES", 1000)
    monkeypatch.setattr("nodes.frameworks.loop.script.MARK_BYTES", 1000)
    recording, _ = record(tmp_path, script)
    assert [one.preview.stat().st_size // size for one in recording.boundaries] == [1] * 4 + [3] * 4


def test_a_resumed_worker_offers_its_state_before_it_seeks(tmp_path: Path) -> None:
    recording, expected = record(tmp_path, lambda: train(Stream(9)))
    group = SavingGroup(tmp_path, start=recording.boundaries[5].state)
    saved_before = []

    class Watched(Stream):
        def __iter__(self) -> Iterator[Any]:
            saved_before.extend(group.saved)
            return super().__iter__()

    assert alone(lambda _: train(Watched(9)), group) == expected
    (state,) = saved_before
    assert alone(lambda _: train(Stream(9)), SavingGroup(start=state)) == expected


@pytest.mark.parametrize(
    ("length", "own", "is_too_slow"),
    [
        (None, 105, True),
        (None, 120, False),
        (1500, 200, True),
        (1500, 300, False),
        (9000, 9, False),
    ],
)
def test_estimate_weighs_the_gain_against_the_rest_of_the_loop(
    length: int | None, own: int, is_too_slow: bool
) -> None:
    estimate = CatchUpEstimate(length)
    estimate.record(0, 0, 1000)
    estimate.record(10, own, 1100)
    assert estimate.is_too_slow == is_too_slow
