"""The state that the page and the commands show, for each thing that can be known about a run."""

from __future__ import annotations

import pytest

from paramserver.monitor.status.overview import NOTICE_SECONDS, Ending, RunFacts, summarize_run
from tests.harness.run_states import notice, state, worker

DONE = state(phase="finished", status="done")


@pytest.mark.parametrize(
    ("facts", "expected", "has_speed"),
    [
        (RunFacts("r"), "starting", False),
        (RunFacts("r", state(phase="initialize")), "starting", False),
        (RunFacts("r", state()), "training", True),
        (RunFacts("r", state(workers={"w": worker(responds=False)})), "training", False),
        (RunFacts("r", state(), waits_for="its driver"), "waiting", False),
        (RunFacts("r", state(), unreachable="no answer"), "unreachable", False),
        (RunFacts("r", DONE), "saving", True),
        (RunFacts("r", DONE, ending=Ending("done", 1.0)), "done", True),
        (RunFacts("r", DONE, ending=Ending("failed", 1.0, "the disk is full")), "failed", False),
        (RunFacts("r", state(waits_for="a worker"), ending=Ending("ended", 1.0)), "ended", False),
        (RunFacts("r", waits_for="its peers", ending=Ending("stopped", 1.0)), "stopped", False),
    ],
)
def test_only_a_run_that_computes_or_has_a_result_has_a_speed(
    facts: RunFacts, expected: str, has_speed: bool
) -> None:
    overview = summarize_run(facts)
    assert (overview["state"], overview["examples_per_second"] is not None) == (expected, has_speed)
    assert (overview["seconds_left"] is not None) == (has_speed and expected == "training")
    assert all((one["examples_per_second"] is not None) == has_speed for one in overview["workers"])


def test_examples_count_across_restarts_and_after_an_eviction() -> None:
    run = state(
        workers={"a": worker(examples=10)},
        evicted={"b": "gone"},
        earlier_examples={"a": 65, "b": 25},
    )
    workers = summarize_run(RunFacts("r", run))["workers"]
    assert [(one["examples"], one["share"]) for one in workers] == [(75, 0.75), (25, 0.25)]


def test_a_notice_expires() -> None:
    events = notice("evicted", "old", elapsed=1.0), notice("left", "new", elapsed=NOTICE_SECONDS)
    overview = summarize_run(RunFacts("r", state(*events, elapsed=NOTICE_SECONDS + 2)))
    assert overview["notices"] == [{"age": 2.0, "message": "new"}]
