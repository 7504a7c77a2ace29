"""Which repeated expiries of ``cluster.progress_timeout`` end a script's run."""

from __future__ import annotations

import pytest

from nodes.frameworks.driver.stalls import StallMonitor
from nodes.frameworks.settings import load_script_config
from paramserver.base import Stall
from tests.unit.nodes.frameworks.driver.test_roster import SCRIPT, report, training


@pytest.mark.parametrize("is_main", [True, False])
def test_progress_in_between_excuses_only_a_worker_whose_code_the_others_ran(is_main: bool) -> None:
    roster = training("a", "b")
    config = load_script_config(["cluster.progress_timeout=100"], {})
    monitor = StallMonitor(roster, config, lambda _: True)
    for number, now in enumerate((1000, 2000), 1):
        step = 20 * number
        roster.record(report("b", step=step), None, now - 200)
        roster.record(report("a", number, step=step), SCRIPT, now - 200)
        monitor.check(now - 200, is_stopping=False)
        roster.record(report("b", step=step), None, now)
        stall = Stall(100, "train.py:9")
        stalled = report("a", number, step=step, main=True, is_in_main_code=is_main, stall=stall)
        roster.record(stalled, SCRIPT, now)
        monitor.check(now, is_stopping=False)
    assert ("raise cluster.progress_timeout" in str(roster.error)) == is_main
