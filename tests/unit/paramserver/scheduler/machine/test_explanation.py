"""How a run explains its speed, and which setting it advises."""

from __future__ import annotations

import json
import math
from typing import Any

import pytest

from paramserver.base.identity import PeerId
from paramserver.config import ScriptRunSpec
from paramserver.monitor.events.progress import format_workers
from paramserver.monitor.events.speed import summarize_speed
from paramserver.scheduler.explanation.alternatives import RunBounds, list_alternatives
from paramserver.scheduler.explanation.speed import explain_speed
from paramserver.scheduler.machine.report import describe
from paramserver.scheduler.machine.table.run import TableRun
from paramserver.scheduler.messages import LinkSpeed, Speed
from paramserver.scheduler.run_document import SpeedDocument
from paramserver.scheduler.spares.choice import SpareLimits
from paramserver.scheduler.spares.estimates import TimedSubset
from paramserver.scheduler.spares.model import StepModel, WorkerCost
from paramserver.scheduler.spares.policy import Situation
from paramserver.scheduler.state.serialization import dumps, loads
from paramserver.training import Result
from tests.harness.runs import spec
from tests.unit.paramserver.scheduler.machine.test_spare_review import slow_third, started, train

RECIPE = {"script": False, "elastic_microbatches": True}


def explain(
    *,
    mbit: float = 10_000,
    round_trip: float = 0.0,
    fixed: float = 0.0,
    overhead: float = 0.0,
    in_use: str = "ab",
    steps: float = math.inf,
    script: bool = True,
    **fields: Any,
) -> SpeedDocument:
    """Explain a run of 10 MB, whose hosts "a" and "b" each need 1 s alone; the costs are those of b."""
    workers = {"a": WorkerCost("a", Speed(0.01)), "b": WorkerCost("b", Speed(0.01, fixed=fixed))}
    model = StepModel(workers, {"b": LinkSpeed(8e-6 / mbit, round_trip)}, 100, 2, 1e7)
    run = ScriptRunSpec(name="run", **fields) if script else spec(**fields)
    limits = SpareLimits(run.min_in_use, lone_hosts=frozenset("ab"))
    names = frozenset(in_use)
    timed = TimedSubset.of(model, names, model.predict(names).seconds + overhead)
    alternatives = list_alternatives(run, model, limits, RunBounds(steps, steps, 50))
    return explain_speed(Situation(model, names, limits), [timed], alternatives)


def summary(run: TableRun) -> list[str]:
    result = Result("run", "recipe")
    result.update(describe(run, run.time))
    return summarize_speed(Result(**json.loads(result.to_json())))  # as a detached run's arrives


@pytest.mark.parametrize(
    ("run", "limit", "words"),
    [
        ({}, "compute", "0.51 s, about 98 % of it for computing"),
        ({"fixed": 2}, "fixed", "validation on b"),
        ({"mbit": 50}, "transfer", "76 % of it for transfers at 50 Mbit/s to b"),
        ({"round_trip": 0.3}, "latency", "round trips of 0.30 s to b"),
        ({"overhead": 1}, "overhead", "66 % of it for messages"),
        ({"mbit": 100, "overhead": -0.5}, "compute", "0.80 s"),  # overlap hides most transfers
    ],
)
def test_largest_part_of_a_step_is_named(run: dict[str, Any], limit: str, words: str) -> None:
    speed = explain(**run)
    assert speed["limit"] == limit
    assert words in speed["message"]


@pytest.mark.parametrize(
    ("run", "setting", "speedup"),
    [
        ({"mbit": 200}, "--set train.compression=int8", 0.9 / 0.62),
        ({"mbit": 20, "in_use": "a"}, "--local-steps auto", 2.0),
        ({"mbit": 20, "in_use": "a", "steps": 480}, "--local-steps auto", 1 / (0.5 + 4 / 20)),
        (
            {"mbit": 20, "in_use": "a", "steps": 2400, **RECIPE},
            "--consistency asp",
            1 / (0.5 + 4 / 100),
        ),
        ({"fixed": 0.5}, "a batch of 200 in the script", 2 / 1.5),
        ({"fixed": 0.5, "script": False, "steps": 400}, "--batch-size 200", 2 / 1.5),
        ({"mbit": 20, "min_in_use": 2}, "--set cluster.min_in_use=1", 4.5),
    ],
)
def test_one_setting_is_advised(run: dict[str, Any], setting: str, speedup: float) -> None:
    advice = explain(**run)["advice"]
    assert advice is not None
    assert advice["setting"] == setting
    assert advice["speedup"] == pytest.approx(speedup, rel=0.01)
    assert advice["changes_learning"] == ("min_in_use" not in run)
    assert ("on 2 workers" in advice["message"]) == ("in_use" in run)


@pytest.mark.parametrize(
    "run",
    [
        {},
        {"mbit": 20, "in_use": "a", "steps": 100},
        {"mbit": 20, "in_use": "a", **RECIPE, "elastic_microbatches": False},
        {"mbit": 200, "script": False, "task": "linear"},
        {"fixed": 50},
    ],
    ids=["scales", "too short for local steps", "refuses ASP", "custom task", "about to switch"],
)
def test_nothing_is_advised_that_would_not_help_or_not_work(run: dict[str, Any]) -> None:
    assert explain(**run)["advice"] is None


def test_estimate_for_local_steps_leaves_out_a_worker_without_a_share() -> None:
    workers = {name: WorkerCost(name, Speed(0.01)) for name in "ab"}
    workers["slow"] = WorkerCost("slow", Speed(0.2, fixed=5.0))
    model = StepModel(workers, dict.fromkeys(workers, LinkSpeed(8e-6 / 20)), 100, 2, 1e7)
    limits = SpareLimits(lone_hosts=frozenset(workers))
    alone = frozenset("a")
    timed = TimedSubset.of(model, alone, 1.0)
    bounds = RunBounds(math.inf, math.inf, 50)
    alternatives = list_alternatives(ScriptRunSpec(name="run"), model, limits, bounds)
    advice = explain_speed(Situation(model, alone, limits), [timed], alternatives)["advice"]
    assert advice is not None
    assert (
        "2.0 times the examples/s, on 2 workers; local steps learn somewhat less"
        in advice["message"]
    )


def test_summary_names_the_host_that_a_minimum_keeps() -> None:
    run = started("abs", min_in_use=3)
    train(run, 50, slow_third)
    assert not summary(run)
    train(run, 20, slow_third)
    assert summary(run) == [
        "estimated speed that each host adds: w0 -5 %, w1 -5 %, w2 -56 %",
        "a step takes 1.47 s, about 73 % of it for transfers at 50 Mbit/s to w2",
        "with --set cluster.min_in_use=1, it would reach an estimated 2.3 times the examples/s, "
        "on 2 workers",
    ]
    assert loads(TableRun, dumps(run), run.spec).explanations == run.explanations


def test_one_fast_sample_does_not_change_the_explanation() -> None:
    run = started("ab", min_in_use=2)
    train(run, 60, lambda _: 3.0)
    run.explanation_due = 0.0
    train(run, 1, lambda _: 1.1)
    assert summary(run)[1].startswith("a step takes 3.00 s")


def test_slow_last_seconds_show_in_the_status_but_not_in_the_summary() -> None:
    run = started("ab", min_in_use=2)
    train(run, 90, lambda _: 0.64)
    train(run, 25, lambda _: 1.5)
    assert summary(run)[1].startswith("a step takes 1.50 s")
    run.finish("done", run.time)
    assert summary(run)[1].startswith("a step takes 0.64 s")


def test_spare_is_listed_and_counted_as_such_until_it_dies() -> None:
    run = started("abs")
    train(run, 70, slow_third)
    state = describe(run, run.time)
    assert format_workers(state) == "2 workers + 1 spare"
    assert state["spares"]["w2"]["retry_seconds"] == pytest.approx(245, abs=10)
    assert summary(run)[0] == "set aside: w2 (its link carries 50 Mbit/s)"
    run.evict(PeerId("w2", 1), "gone", run.time)
    train(run, 1, slow_third)
    assert format_workers(describe(run, run.time)) == "2 workers"


def test_many_hosts_get_a_short_summary_and_one_worker_gets_none() -> None:
    run = started("".join(map(chr, range(65, 97))), microbatches=32, min_in_use=32)
    train(run, 61, lambda _: 0.12)
    assert "29 more in between" in summary(run)[0]
    assert len(json.dumps(run.explanations[-1])) < 2000
    run = started("a")
    train(run, 70, slow_third)
    assert not summary(run)
