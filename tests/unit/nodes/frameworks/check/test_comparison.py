"""What counts as a failure, what as a remark, and what is ignored."""

import pickle
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from nodes.frameworks.check import scenarios
from nodes.frameworks.check.comparison import Comparison, Content, Observation
from nodes.frameworks.check.contents import read_content
from nodes.frameworks.check.journal import CheckEvent
from nodes.frameworks.check.noise import TensorSummary
from nodes.frameworks.check.text import TextLine

FAULT = CheckEvent("fault", step=6, epoch=1)
JOINED = (FAULT, CheckEvent("started", pid=2), CheckEvent("step", pid=2, step=7, epoch=1))


def run(*records: CheckEvent, weight: float = 1.0, **files: Content) -> Observation:
    """Return a run of three epochs of four steps."""
    steps = [CheckEvent("step", step=step + 1, epoch=step // 4) for step in range(12)]
    weights = {"w": TensorSummary(repr(weight), np.array([weight]))}
    return Observation([*records, *steps], weights, files)


def line(text: str, step: int = 12) -> CheckEvent:
    return CheckEvent("line", step=step, text=text)


def log(*lines: str) -> Content:
    return Content([TextLine(text) for text in lines])


def binary(*parts: str) -> Content:
    return Content(parts=frozenset(parts))


def severities(
    baseline: Observation, actual: Observation, repeat: Observation | None = None
) -> list[str]:
    return [one.severity for one in Comparison(baseline, repeat or baseline).differences(actual)]


@pytest.mark.parametrize(
    ("repeat", "actual", "status"),
    [
        (1.0, 1.0, "passed"),
        (1.0, 1.0 + 1e-12, "failed"),
        (1.00001, 1.00005, "passed"),
        (1.00001, 1.0005, "inconclusive"),
        (1.00001, 1.01, "failed"),
        (1.5, 1.4, "inconclusive"),
    ],
)
def test_weights_may_differ_only_as_undisturbed_runs_do(
    repeat: float, actual: float, status: str
) -> None:
    comparison = Comparison(run(), run(weight=repeat))
    assert (
        scenarios.judge(scenarios.JOIN, run(*JOINED, weight=actual), comparison, run()).status
        == status
    )


@pytest.mark.parametrize(
    ("records", "status"),
    [
        ((), "inconclusive"),
        (JOINED[:2], "inconclusive"),
        ((*JOINED, CheckEvent("deferred", pid=2, text="data")), "inconclusive"),
        ((*JOINED, CheckEvent("deferred", pid=2, text="data"), *JOINED[1:]), "passed"),
        ((*JOINED, CheckEvent("turned_away", pid=2, text="data")), "failed"),
        ((*JOINED, CheckEvent("failed", text="NameError")), "failed"),
        ((*JOINED, CheckEvent("undecided", text="cannot tell")), "inconclusive"),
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


@pytest.mark.parametrize(
    "text",
    [
        "loss {loss} in {time}s",
        "| ms/batch {time} | loss {loss}",
        "Time {time} ( {time}) Loss {loss}",
        "2030-01-01 10:0{time} loss {loss}",
        "{{'train_runtime': '{time}', 'loss': '{loss}'}}",
        "loss {loss} min 0.1, {time} img/s",
    ],
)
def test_a_timer_that_was_equal_twice_is_ignored_but_its_line_is_not(text: str) -> None:
    baseline = run(line(text.format(loss=0.5, time=1)))
    assert not severities(baseline, run(line(text.format(loss=0.5, time=7))))
    assert severities(baseline, run(line(text.format(loss=0.6, time=1)))) == ["failure"]


def test_a_column_that_differs_once_is_ignored_in_all_lines() -> None:
    baseline = run(line("dt 1", 4), line("dt 1"))
    repeat = run(line("dt 2", 4), line("dt 1"))
    assert not severities(baseline, run(line("dt 1", 4), line("dt  30")), repeat)


def test_a_printed_average_may_be_wrong_only_for_a_while_after_a_fault() -> None:
    baseline = run(line("mean 2", 8), line("mean 1"))
    recovers = (line("mean 9", 8), line("mean 1"))
    stays = (line("mean 2", 8), line("mean 9"))
    assert severities(baseline, run(*recovers)) == ["failure"]
    assert severities(baseline, run(FAULT, *recovers)) == ["remark"]
    assert severities(baseline, run(FAULT, *stays)) == ["failure"]
    assert severities(baseline, run(replace(FAULT, epoch=2), *stays)) == ["remark"]


def test_only_repeatable_metrics_are_compared() -> None:
    def logged(score: float, rate: float) -> Observation:
        return run(
            CheckEvent("metrics", values={"score": score, "rate": rate, "empty": float("nan")})
        )

    assert not severities(logged(1, 5), logged(1, 7), logged(1, 6))
    assert severities(logged(1, 5), logged(2, 5), logged(1, 6)) == ["failure"]


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        (["from 0", "loss 3", "from 1", "loss 2", "loss 1"], []),
        (["from 0", "loss 2", "loss 1"], ["remark"]),
        (["from 0", "loss 3"], ["failure"]),
        (["from 0", "loss 3", "loss 2", "loss 7"], ["failure"]),
    ],
)
def test_a_log_may_repeat_its_set_up_but_must_end_right(
    lines: list[str], expected: list[str]
) -> None:
    baseline = run(log=log("from 0", "loss 3", "loss 2", "loss 1"))
    assert severities(baseline, run(FAULT, log=log(*lines))) == expected


def test_files_are_matched_despite_the_time_in_their_names_and_contents() -> None:
    baseline = run(last_1200=binary("w=1", "at=1"))
    repeat = run(last_1201=binary("w=1", "at=2"))
    stale = binary("w=0", "at=3")
    assert not severities(baseline, run(last_1202=stale, last_1203=binary("w=1", "at=4")), repeat)
    assert severities(baseline, run(last_1202=stale), repeat) == ["failure"]
    assert severities(baseline, run(), repeat) == ["failure"]


def test_a_lost_counter_is_named_although_it_has_had_no_effect_yet() -> None:
    def variables(step: int, count: int, total: int) -> CheckEvent:
        return CheckEvent("variables", step=step, values={"count": count, "total": total})

    baseline = run(variables(7, count=7, total=3), variables(11, count=11, total=3))
    joined = run(*JOINED, variables(7, count=1, total=1), variables(11, count=5, total=3))
    result = scenarios.judge(scenarios.JOIN, joined, Comparison(baseline, baseline), baseline)
    assert (result.status, result.suspects) == ("passed", ["count"])
    assert result.findings == [scenarios.SUSPECTS_REMARK]


def test_a_microbatchs_loss_in_the_output_gets_a_remedy() -> None:
    baseline = run(line("loss 4.16"))
    actual = run(line("loss 4.17"), CheckEvent("step", pid=2, step=1))
    result = scenarios.judge(scenarios.TWO_WORKERS, actual, Comparison(baseline, baseline), None)
    assert result.status == "failed"
    assert "batch.loss" in result.findings[-1].text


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


@pytest.mark.parametrize("where", ["tensor", "metric", "output", "log", "npy", "npz", "pickle"])
@pytest.mark.parametrize(
    ("weight_noise", "noise", "error", "expected"),
    [
        (1e-6, 1e-5, 5e-5, []),
        (1e-6, 1e-5, 5e-4, ["undecided"]),
        (1e-6, 1e-5, 5e-3, ["failure"]),
        (1e-6, 1e-2, 2e-2, ["undecided"]),
        (1e-6, 0, 5e-6, []),
        (1e-6, 0, 5e-4, ["failure"]),
        (0, 1e-5, 5e-5, []),
        (0, 1e-5, 5e-3, ["failure"]),
        (0, 0, 1e-8, ["failure"]),
    ],
)
def test_each_value_is_judged_by_its_own_noise(
    where: str, weight_noise: float, noise: float, error: float, expected: list[str], tmp_path: Path
) -> None:
    def observe(weight: float, value: float) -> Observation:
        if where == "metric":
            return run(CheckEvent("metrics", values={"score": value}), weight=weight)
        if where == "output":
            return run(line(f"score {value:.10f}"), weight=weight)
        if where == "tensor":
            weights = {**run(weight=weight).weights, "other": run(weight=value).weights["w"]}
            return replace(run(), weights=weights)
        with (tmp_path / "file").open("wb") as file:
            if where == "log":
                file.write(f"score {value:.10f}".encode())
            elif where == "pickle":
                pickle.dump({"scores": [7.0, float(value)]}, file)
            else:
                save = np.save if where == "npy" else np.savez
                save(file, value * np.arange(10_000))
        return run(weight=weight, file=read_content(tmp_path / "file"))

    repeat = observe(1 + weight_noise, 1 + noise)
    assert severities(observe(1, 1), observe(1 - weight_noise, 1 + error), repeat) == expected


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [("0.123", "0.124", []), ("0.123", "0.125", ["failure"]), ("0.001", "0.002", ["failure"])],
)
def test_noise_may_change_the_last_printed_digit(
    first: str, second: str, expected: list[str]
) -> None:
    repeat = run(line(first), weight=1 + 1e-7)
    assert severities(run(line(first)), run(line(second)), repeat) == expected


def test_an_unreadable_file_that_follows_noisy_weights_is_undecided() -> None:
    repeat = run(weight=1 + 1e-7, model=binary("=b"))
    assert severities(run(model=binary("=a")), run(model=binary("=c")), repeat) == ["undecided"]


def test_a_lack_of_memory_excuses_only_later_errors() -> None:
    def status(*records: CheckEvent) -> str:
        ended = Observation(records, error="ended")
        return scenarios.judge(scenarios.JOIN, ended, Comparison(run(), run()), None).status

    turned_away = CheckEvent("turned_away", text="data")
    assert status(CheckEvent("out_of_memory"), turned_away) == "inconclusive"
    assert status(turned_away, CheckEvent("out_of_memory")) == "failed"


def test_a_steady_number_that_jumps_is_not_dismissed_as_a_timer() -> None:
    baseline = run(line("score 1.000"))
    repeat = run(line("score 1.001"))
    assert severities(baseline, run(line("score 1.500")), repeat) == ["undecided"]
