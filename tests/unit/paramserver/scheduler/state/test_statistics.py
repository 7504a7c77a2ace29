"""The totals of the time that workers report."""

from __future__ import annotations

from paramserver.scheduler.machine.report import describe
from paramserver.scheduler.machine.table.run import TableRun
from paramserver.scheduler.messages import Leave, TimeBreakdown
from paramserver.scheduler.state.statistics import MAX_DEPARTED, TimeUsage
from tests.harness.runs import A, B, apply_event, report, spec, start_run


def test_time_is_counted_once_and_outlasts_its_worker() -> None:
    run = TableRun(spec(), 0.0)
    start_run(run, A, B)
    first, second = (report(who, seconds=TimeBreakdown(3.0, 2.0, 1.0)) for who in (A, B))
    for event in (first, first, second, report(B, seconds=TimeBreakdown(waiting=4.0))):
        apply_event(run, event, 1.0)
    apply_event(run, Leave("run", *A), 2.0)
    assert describe(run, 2.0)["time_breakdown"] == {
        "total": {"compute": 6.0, "network": 4.0, "waiting": 6.0},
        "workers": {
            "a": {"compute": 3.0, "network": 2.0, "waiting": 1.0},
            "b": {"compute": 3.0, "network": 2.0, "waiting": 5.0},
        },
    }


def test_departed_workers_are_forgotten_by_name_but_stay_in_the_total() -> None:
    usage = TimeUsage()
    names = ["stays", *map(str, range(100))]
    for name in names:
        usage.add(name, TimeBreakdown(compute=1.0), {"stays", name})
    assert [*usage.workers] == ["stays", *names[-MAX_DEPARTED - 1 :]]
    assert usage.total.compute == len(names)
