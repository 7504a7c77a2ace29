from paramserver.base import BusyWait, busy_wait
from paramserver.base.busy_wait import MAX_BUSY_WAIT


def test_a_wait_polls_only_after_a_short_one_and_only_for_a_short_time(monkeypatch):
    now = 0.0
    monkeypatch.setattr(busy_wait, "perf_counter", lambda: now)
    wait = BusyWait()
    seen = []
    for length in 0.5, 0.5, 3.0, 0.5, 0.5:
        wait.begin()
        at_first = wait.should_poll()
        now += length * MAX_BUSY_WAIT
        seen.append((at_first, wait.should_poll()))
        wait.end()
        assert not wait.should_poll()
    assert seen == [(False, False), (True, True), (True, False), (False, False), (True, True)]
