"""When a daemon exits after the user has stopped its run by a signal."""

import pytest

from paramserver.remote.daemon.lifecycle import LINGER, DaemonEvent, Lifecycle


@pytest.mark.parametrize(
    ("working", "waiting"),
    [
        (DaemonEvent.APPOINTED, DaemonEvent.GAVE_UP),
        (DaemonEvent.OTHER_HOST_APPOINTED, DaemonEvent.POLL_FAILED),
    ],
)
def test_a_stopped_daemon_waits_for_a_driver_but_for_no_command(
    working: DaemonEvent, waiting: DaemonEvent
) -> None:
    lifecycle = Lifecycle(patience=60.0, now=0.0)
    lifecycle.handle(working, 0.0)
    lifecycle.stop_waiting()
    assert not lifecycle.should_exit(1000.0)
    lifecycle.handle(waiting, 1000.0)
    assert lifecycle.should_exit(1000.0 + LINGER)
