"""What a loop does about microbatches that do not fit in memory."""

from __future__ import annotations

import weakref
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest

from nodes.frameworks.group import LocalGroup
from nodes.frameworks.loop import AdapterOptions
from nodes.frameworks.messages import SizeLimit
from paramserver.errors import ModelTooLarge, UserError
from tests.harness.numpy_scripts.adapter import Model, NumpyRun, _NumpyBackend
from tests.harness.script_threads import Threads
from tests.harness.scripts import SavingGroup, new_script, search_for_size

X = np.arange(1, 17, dtype=np.float32)[:, None]
NEVER = 100


def train(fits: int, since: int = 0, sums_since: int = NEVER, **options: Any) -> list[int]:
    """Return the number of pieces in each step. From step ``since`` on, only ``fits`` examples fit."""
    model = Model(1)
    run = NumpyRun(model, **options)
    counts = []
    for batch in run.steps([X] * 4):
        for x in batch:
            if len(x) > fits and run.step >= since:
                raise MemoryError
            gradient = x.sum(0) if run.step >= sums_since else x.mean(0)
            run.backward(gradient[0], gradient)
        assert run.step >= sums_since or model.gradient == X.mean()
        counts.append(len(batch.outputs))
    return counts


@pytest.mark.parametrize(
    ("fits", "since", "tries", "counts"), [(3, 0, 3, [8] * 4), (1, 3, 4, [8, 8, 8, 16])]
)
def test_size_is_halved_until_it_fits(fits: int, since: int, tries: int, counts: list[int]) -> None:
    result, messages = search_for_size(lambda: train(fits, since))
    assert result == counts
    assert len(messages) == tries
    assert f"max_microbatch_size={16 >> tries} " in messages[-1]


@pytest.mark.parametrize(
    ("options", "tries", "advice"),
    [
        ({"fits": 4, "microbatches": 2}, 1, "microbatches=4 or more"),
        ({"fits": 0}, 5, "cannot be split"),
        ({"fits": 8, "since": 3, "sums_since": 0}, 1, "stay whole"),
        ({"fits": 8, "options": AdapterOptions(splits_batches=False)}, 1, "stay whole"),
        (
            {
                "fits": 8,
                "sums_since": 0,
                "options": AdapterOptions(falls_back_to_whole_batches=True),
            },
            2,
            "stay whole",
        ),
    ],
    ids=["fixed", "one example", "failed", "whole", "failed after halving"],
)
def test_setting_is_named_where_halving_is_wrong(
    options: dict[str, Any], tries: int, advice: str
) -> None:
    result, messages = search_for_size(lambda: train(**options))
    assert result is None
    assert len(messages) == tries
    assert advice in messages[-1]


@pytest.mark.parametrize(("microbatches", "copies"), [(None, 2), (32, 6)])
def test_accumulation_keeps_one_running_sum_unless_the_microbatches_are_fixed(
    microbatches: int | None, copies: int
) -> None:
    arrays = []
    counts = []
    with new_script():
        run = NumpyRun(model := Model(1), microbatches=microbatches)
        for batch in run.steps([X] * 32, accumulate=32):
            for x in batch:
                run.backward(0.0, x.mean(0))
                arrays.append(weakref.ref(run._backend.pending))
                counts.append(sum(array() is not None for array in arrays))
    assert (max(counts), model.gradient) == (copies, X.mean())


def test_a_running_sum_has_nothing_to_offload_before_the_halving() -> None:
    def script() -> None:
        run = NumpyRun(Model(1))
        for batch in run.steps([X[:8]] * 7 + [X[8:]], accumulate=8):
            for x in batch:
                if x[0] > 8 and len(x) > 4:
                    raise MemoryError
                run.backward(x.mean(), x.mean(0))

    _, (message,) = search_for_size(script)
    assert "at most 4" in message


@pytest.mark.parametrize(("fits", "last"), [(4, "on the host"), (2, "microbatches=16")])
def test_partial_sums_go_to_the_host_before_a_refusal(fits: int, last: str) -> None:
    def script() -> None:
        offload.reset_mock()
        run = NumpyRun(Model(1), microbatches=8)
        for batch in run.steps(np.split(np.repeat(X, 2, 0), 8), accumulate=8):
            for x in batch:
                if x[0] > 8 and len(x) > (fits if offload.called else 0):
                    raise MemoryError
                run.backward(x.mean(), x.mean(0))

    with mock.patch.object(
        _NumpyBackend, "offload", side_effect=lambda one: lambda: one
    ) as offload:
        _, messages = search_for_size(script)
    assert len(messages) == 4 // fits
    assert "on the host" in messages[0]
    assert last in messages[-1]


def test_remaining_member_offloads_only_in_the_step_that_another_has_failed_at() -> None:
    group = LocalGroup()
    group.out_of_memory_at = 2
    with (
        new_script(group),
        mock.patch.object(_NumpyBackend, "offload", side_effect=lambda one: lambda: one) as offload,
    ):
        train(16, microbatches=4)
    offload.assert_called_once()


def test_a_loop_is_stopped_if_no_worker_has_the_memory_for_its_check() -> None:
    with pytest.raises(UserError, match=r"needs 2 examples at a time.*\n.*--warn-only split"):
        search_for_size(lambda: train(fits=1))
    assert search_for_size(lambda: train(fits=1), 'warn_only=["split"]')[0] == [16] * 4


def test_the_second_check_does_not_end_a_run_whose_fixed_microbatches_fit() -> None:
    def script() -> int:
        run = NumpyRun(Model(1), microbatches=16)
        for batch in run.steps([X] * 18):
            for x in batch:
                if len(x) > 1 and run.step > 0:  # the optimizer has allocated its state
                    raise MemoryError
                run.backward(x.mean(), x.mean(0))
        return len(batch.outputs)

    microbatches, messages = search_for_size(script)
    assert microbatches == 16
    assert "in step 17 with 2 examples at a time in a check" in messages[-1]


def test_limit_outlives_a_resume_unless_the_script_sets_its_own(tmp_path: Path) -> None:
    first = SavingGroup(tmp_path)
    first.memory.found = [SizeLimit(first.name, "numpy", 4, 0)]
    with new_script(first):
        train(4)
    with new_script(SavingGroup(start=first.saved[2])):
        assert train(4) == [4, 4]
    with new_script(SavingGroup(start=first.saved[2])):
        assert train(8, max_microbatch_size=8) == [2, 2]
    assert first.memory.max_examples(first.name, "another device", 0) is None


def test_repeated_step_gets_a_checkpoint_first() -> None:
    group = LocalGroup()
    group.memory.found = [SizeLimit("another worker", "numpy", 4, 2)]
    with new_script(group), mock.patch.object(group, "boundary") as boundary:
        train(16)
    assert [call.kwargs["checkpoint"] for call in boundary.mock_calls] == [
        False,
        False,
        True,
        False,
    ]


@pytest.mark.parametrize(("fixed", "counts"), [(None, [1, 1, 8, 1]), (1, [1, 1, 1, 1])])
def test_remaining_member_finishes_the_step_in_small_pieces(
    fixed: int | None, counts: list[int]
) -> None:
    group = LocalGroup()
    group.out_of_memory_at = 2
    with new_script(group):
        assert train(16, microbatches=fixed) == counts


@pytest.mark.parametrize("small", ["a", "b"])
@pytest.mark.parametrize("sums_since", [0, NEVER])
def test_limit_of_one_example_leaves_the_split_check_to_the_other_worker(
    tmp_path: Path, small: str, sums_since: int
) -> None:
    threads = Threads(tmp_path, b=("prepare", 1))
    threads.workers[small].memory.found = [SizeLimit(small, "numpy", 1, 0)]
    ends = threads.run(lambda name: train(1 if name == small else 8, sums_since=sums_since))
    for end in ends.values():
        if sums_since:
            assert end.result() == [9] * 4
        else:
            assert "their two halves" in str(end.exception())


@pytest.mark.parametrize("small", ["a", "b", "ab"])
def test_evaluation_passes_to_a_worker_that_has_the_memory(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, small: str
) -> None:
    def script(name: str) -> list[int]:
        def count(x: Any) -> int:
            if name in small and len(x) > 2:
                raise MemoryError
            return len(x)

        return NumpyRun(Model(1)).evaluate([np.ones(size) for size in range(1, 21)], count)

    for end in Threads(tmp_path, b=("prepare", 1)).run(script).values():
        if small == "ab":
            assert isinstance(end.exception(), ModelTooLarge)
        else:
            assert end.result() == list(range(1, 21))
            assert f"{small}: out of memory in run.evaluate()" in caplog.text
