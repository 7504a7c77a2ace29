"""Signal debouncing, and signals that arrive while a run is being prepared."""

import os
import signal
import weakref
from collections.abc import Iterator

import pytest

from paramserver.cli.signals import DEBOUNCE_INTERVAL, Interrupted, SignalDebouncer, interruptible


class Referent:
    """An object that supports weak references."""


def signal_in_a_callback(continued: list[bool]) -> None:
    with interruptible():
        one = Referent()
        watched = weakref.ref(one, lambda _: os.kill(os.getpid(), signal.SIGHUP))
        del one
        continued.append(watched() is None)


@pytest.fixture
def default() -> Iterator[None]:
    before = signal.signal(signal.SIGHUP, signal.SIG_DFL)
    yield
    signal.signal(signal.SIGHUP, before)


def test_duplicate_sigterm_is_debounced(monkeypatch: pytest.MonkeyPatch) -> None:
    now = [0.0]
    monkeypatch.setattr("paramserver.cli.signals.time.monotonic", lambda: now[0])
    requests = SignalDebouncer()
    assert requests.is_new(signal.SIGTERM)
    now[0] = DEBOUNCE_INTERVAL / 2
    assert not requests.is_new(signal.SIGTERM)
    assert requests.is_new(signal.SIGINT)
    assert requests.is_new(signal.SIGINT)
    now[0] = 2 * DEBOUNCE_INTERVAL
    assert requests.is_new(signal.SIGTERM)


@pytest.mark.usefixtures("default")
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_a_signal_in_a_callback_whose_errors_are_ignored_is_not_lost() -> None:
    continued: list[bool] = []
    with pytest.raises(Interrupted) as caught:
        signal_in_a_callback(continued)
    assert caught.value.number == signal.SIGHUP
    assert continued == [True]
    assert signal.getsignal(signal.SIGHUP) is signal.SIG_DFL
