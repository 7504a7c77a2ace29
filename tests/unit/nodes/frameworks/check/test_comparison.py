"""What counts as a failure, what as a remark, and what is ignored."""

from collections.abc import Collection
from dataclasses import replace

import pytest

from nodes.frameworks.check import scenarios
from nodes.frameworks.check.comparison import Comparison, Observation
from nodes.frameworks.check.journal import CheckEvent, Kind

FAULT = CheckEvent("fault", step=6, epoch=1)
JOINED = (FAULT, CheckEvent("started", pid=2), CheckEvent("step", pid=2, step=7, epoch=1))


def run(*records: CheckEvent, error: float = 0.0, files: Collection[str] = ()) -> Observation:
    """Return a run of three epochs of four steps, whose weights are off by ``error``."""
    steps = [CheckEvent("step", step=step + 1, epoch=step // 4) for step in range(12)]
    return Observation([*records, *steps], {"w": error} if error else {}, set(files))


def severities(baseline: Observation, actual: Observation, repeat: Observation) -> list[str]:
    return [one.severity for one in Comparison(baseline, repeat).differences(actual, None)]


@pytest.mark.parametrize(
    ("noise", "error", "status"),
    [
        (0, 0, "passed"),
        (0, 1e-12, "failed"),
        (1e-5, 0, "inconclusive"),
        (1e-5, 5e-4, "inconclusive"),
        (1e-5, 2e-3, "failed"),
    ],
)
def test_noisy_weights_can_fail_a_script_but_never_pass_it(
    noise: float, error: float, status: str
) -> None:
    comparison = Comparison(run(), run(error=noise))
    result = scenarios.judge(scenarios.JOIN, run(*JOINED, error=error), comparison, run())
    assert result.status == status


@pytest.mark.parametrize(
    ("records", "status"),
    [
        ((), "inconclusive"),
        (JOINED[:2], "inconclusive"),
        ((*JOINED, CheckEvent("deferred", pid=2, text="data")), "inconclusive"),
        ((*JOINED, CheckEvent("deferred", pid=2, text="data"), *JOINED[1:]), "passed"),
        ((*JOINED, CheckEvent("turned_away", pid=2, text="data")), "failed"),
        ((*JOINED, CheckEvent("failed", text="NameError")), "failed"),
        ((*JOINED, CheckEvent("given_up", text="crashed")), "inconclusive"),
        ((*JOINED, CheckEvent("inexact", text="resynchronized")), "failed"),
    ],
)
def test_equal_results_pass_only_if_a_worker_has_joined(
    records: tuple[CheckEvent, ...], status: str
) -> None:
    assert (
        scenarios.judge(scenarios.JOIN, run(*records), Comparison(run(), run()), run()).status
        == status
    )


@pytest.mark.parametrize("kind", ["metrics", "state"])
def test_a_value_is_compared_if_it_is_repeatable_whatever_its_name(kind: Kind) -> None:
    def recorded(time: float, score: float, error: float = 0.0) -> Observation:
        values = {"time": time, "score": score, "empty": float("nan")}
        return run(CheckEvent(kind, values=values), error=error)

    baseline = recorded(1, 5)
    repeat = recorded(1, 6)
    assert not severities(baseline, recorded(1, 7), repeat)
    assert severities(baseline, recorded(2, 5), repeat) == ["failure"]
    missing = "remark" if kind == "metrics" else "failure"
    assert set(severities(baseline, run(), repeat)) == {missing}
    (remark,) = scenarios.judge_repeat(repeat, Comparison(baseline, repeat)).findings
    assert remark.text.endswith("not compared: `score`")
    # With noisy weights, it may have been repeated by chance.
    assert not severities(baseline, recorded(2, 5), recorded(1, 5, error=1e-7))


def test_a_file_that_all_undisturbed_runs_write_must_be_written() -> None:
    baseline = run(files=["last.pt", "log-1200"])
    repeat = run(files=["last.pt", "log-1201"])
    assert not severities(baseline, run(files=["last.pt", "log-1202", "log-1203"]), repeat)
    assert severities(baseline, run(files=["log-1202"]), repeat) == ["failure"]
    assert Comparison(baseline, repeat).incomparable() == ["log-1200"]


def test_an_unregistered_variable_fails_if_training_changes_it_and_it_stays_wrong() -> None:
    def variables(step: int, count: int, total: int, first_epoch: int) -> CheckEvent:
        values: dict[str, float] = {"count": count, "total": total, "first_epoch": first_epoch}
        return CheckEvent("variables", step=step, values=values)

    baseline = run(variables(7, 7, 3, 0), variables(11, 11, 4, 0))
    joined = run(*JOINED, variables(7, 1, 1, 1), variables(11, 5, 4, 1))
    result = scenarios.judge(scenarios.JOIN, joined, Comparison(baseline, baseline), baseline)
    assert result.findings == [("failure", "unregistered variables are wrong at the end: `count`")]
    assert result.suspects == ["count", "total", "first_epoch"]


def test_suspects_are_neither_noise_nor_a_workers_own_microbatch() -> None:
    def variables(x: int, count: int, noise: int) -> CheckEvent:
        return CheckEvent("variables", step=7, values={"x": x, "count": count, "noise": noise})

    comparison = Comparison(run(variables(2, 7, 0)), run(variables(2, 7, 1)))
    healthy = run(variables(1, 7, 2), variables(2, 7, 3))
    assert comparison.suspects(healthy, None) == []
    assert comparison.suspects(run(variables(1, 7, 4), variables(2, 1, 5)), healthy) == ["count"]


@pytest.mark.parametrize(
    ("phases", "epochs", "steps", "expected"),
    [(1, 3, 6, 9), (1, 2, 6, 9), (1, 1, 6, 3), (2, 3, 6, 27), (1, 3, 1, 2), (1, 1, 1, None)],
)
def test_faults_strike_within_a_later_epoch_of_the_last_phase(
    phases: int, epochs: int, steps: int, expected: int | None
) -> None:
    records = []
    for index in range(phases * epochs * steps):
        step = CheckEvent(
            "step", step=index + 1, epoch=index // steps, phase=index // steps // epochs
        )
        place = "step" if step.step % steps else "loop_end"
        records += [step, replace(step, kind="boundary", text=place)]
    assert scenarios.choose_fault_step(Observation(records)) == expected


def test_faults_do_not_strike_between_two_loops_of_an_epoch() -> None:
    records = [CheckEvent("boundary", step=step, text="step") for step in range(1, 8)]
    records += [CheckEvent("loop", step=4), CheckEvent("step", step=8)]
    assert scenarios.choose_fault_step(Observation(records)) == 5


def test_a_lack_of_memory_excuses_only_later_errors() -> None:
    def status(*records: CheckEvent) -> str:
        ended = Observation(records, error="ended")
        return scenarios.judge(scenarios.JOIN, ended, Comparison(run(), run()), None).status

    turned_away = CheckEvent("turned_away", text="data")
    assert status(CheckEvent("out_of_memory"), turned_away) == "inconclusive"
    assert status(turned_away, CheckEvent("out_of_memory")) == "failed"
