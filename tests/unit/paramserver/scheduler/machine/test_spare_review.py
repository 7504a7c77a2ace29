"""How a run applies the policy for spares: what it measures, does and says."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from paramserver.base.identity import PeerId
from paramserver.scheduler.machine.safeguard import LINGER_SECONDS, LINGER_STEPS, review_safeguard
from paramserver.scheduler.machine.spare_review import review_spares
from paramserver.scheduler.machine.table.run import TableRun
from paramserver.scheduler.messages import LinkSpeed, Speed, TimeBreakdown
from paramserver.scheduler.state.records import MetricSums
from paramserver.scheduler.state.serialization import dumps, loads
from tests.harness.runs import apply_event, report, spec, start_run

BATCH = 1200
SPEED = Speed(1.2 / BATCH, payload=5_000_000)


def started(hosts: str, **fields: Any) -> TableRun:
    """Start a run with a worker for each letter, which names its host. Host "s" has a slow link."""
    run = TableRun(spec(batch_size=BATCH, examples=10**7, **{"microbatches": 12, **fields}), 0.0)
    everyone = [PeerId(f"w{index}", 1) for index in range(len(hosts))]
    for who, host in zip(everyone, hosts, strict=True):
        apply_event(run, report(who, host=host), 0.0)
        run.workers.links[host] = LinkSpeed(8e-6 / (50 if host == "s" else 1000))
    start_run(run, *everyone)
    for worker in run.workers.enabled:
        worker.speed = SPEED
    return run


def train(run: TableRun, seconds: float, step: Callable[[int], float]) -> list[str]:
    """Take steps whose duration depends on the number of workers in use; return the new lines."""
    end = run.time + seconds
    seen = run.journal.last_seq
    while run.time < end:
        run.time += step(len(run.workers.in_use))
        run.statistics.count_steps(MetricSums(), BATCH, run.time)
        run.switch_step = 0  # no steps are assigned ahead here
        review_spares(run, run.time)
    return [one["message"] for one in run.journal.notices if one["seq"] > seen]


def slow_third(workers: int) -> float:
    return {1: 1.2, 2: 0.64, 3: 1.47}[workers]


def test_host_with_a_slow_link_is_set_aside_and_takes_over_after_a_loss() -> None:
    run = started("abs")
    assert train(run, 25, slow_third) == [
        "setting aside w2 (its link carries 50 Mbit/s): a step takes 1.47 s, and should then take "
        "about 0.64 s"
    ]
    assert loads(TableRun, dumps(run), run.spec).spare_review == run.spare_review
    run.evict(PeerId("w0", 1), "gone", run.time)
    review_spares(run, run.time)
    assert not run.workers.spares


def test_return_that_passing_load_has_spoiled_is_tried_again_soon() -> None:
    run = started("abs")
    train(run, 40, slow_third)
    run.workers.links["s"] = run.workers.links["a"]
    for _ in range(30):
        if run.workers.spares:
            train(run, 0.1, slow_third)
    assert "did not pay" in train(run, 20, lambda _: 0.9)[0]
    train(run, 45, lambda workers: 1.2 / workers + 0.05)
    assert not run.workers.spares


def test_restart_that_the_run_has_asked_for_is_a_loss_only_once_it_is_overdue() -> None:
    run = started("abs")
    train(run, 30, slow_third)
    run.evict(PeerId("w0", 1), "restarting", run.time, cause="restarting")
    review_spares(run, run.time + 1)
    assert run.workers.spares
    review_spares(run, run.time + run.spec.recovery_timeout + 1)
    assert not run.workers.spares


def test_switch_to_one_worker_that_gains_too_little_is_undone_and_not_repeated() -> None:
    run = started("aa")
    _, undone, hint = train(run, 1000, lambda workers: 1.7 if workers == 1 else 2.0)
    assert "--batch-size" in hint
    assert undone.startswith("using w1 again: the last change did not pay, as a step takes 1.70 s")


def test_worker_whose_validation_delays_each_epoch_is_set_aside() -> None:
    run = started("aa")
    run.workers.enabled[0].speed = Speed(30 * SPEED.example, periodic=2.0)
    for worker in run.workers.enabled:
        worker.planned_speed = worker.speed
    train(run, 60, lambda _: 1.2)
    assert list(run.workers.spares) == ["w0"]


def test_steps_during_a_move_are_not_measured() -> None:
    run = started("aa")
    train(run, 15, lambda _: 0.6)
    run.is_moving = True
    assert not train(run, 60, lambda _: 2.0)


def test_slow_link_is_set_aside_even_if_it_keeps_a_move_from_ending() -> None:
    run = started("abs")
    run.is_moving = True
    train(run, 30, slow_third)
    assert list(run.workers.spares) == ["w2"]


def test_minimum_is_kept_with_one_hint() -> None:
    (hint,) = train(started("abs", min_in_use=3), 200, slow_third)
    assert hint.startswith("this run would finish sooner without w2: about 1,865 examples/s")
    (hint,) = train(started("ab", min_in_use=2), 200, lambda _: 2.4)
    assert "sooner on w0 alone: about 1,000 examples/s, against 500 now" in hint
    assert "sooner" not in "".join(train(started("ab", min_in_use=2), 200, lambda _: 1.3))


def test_asynchronous_run_only_gets_advice() -> None:
    run = started("ab", consistency="asp", microbatches=1)
    for worker in run.workers.enabled:
        worker.speed = None
        worker.examples = BATCH
        run.statistics.time_usage.add(worker.id.name, TimeBreakdown(1.2), run.workers.by_name)
    (hint,) = train(run, 200, lambda _: 2.4)
    assert "on w0 alone" in hint
    assert not run.workers.spares


def on_lone_host() -> TableRun:
    run = started("ab")
    review_spares(run, 0.0)
    run.set_spares({"w1": "it is slow"}, 0.0)
    review_safeguard(run, 0.0)
    return run


def test_successor_that_restarts_on_the_lone_host_recalls_no_spare() -> None:
    run = on_lone_host()
    run.evict(PeerId("w0", 1), "restarting", 1.0, cause="switching")
    review_spares(run, 1.0)
    assert list(run.workers.spares) == ["w1"]


def test_safeguard_outlasts_a_spares_long_setup() -> None:
    run = on_lone_host()
    run.evict(PeerId("w1", 1), "it is a spare", 1.0, cause="switching")
    run.statistics.steps += LINGER_STEPS + 1
    review_safeguard(run, LINGER_SECONDS + 2)
    assert run.safeguard.lone is not None
