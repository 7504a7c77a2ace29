"""The progress of a transfer."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import redirect_stderr

import pytest

from nodes.run import progress_bar


def test_several_threads_advance_a_transfer_on_a_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(progress_bar, "DELAY", 0)
    monkeypatch.setattr(progress_bar, "REDRAW_INTERVAL", 0)
    reader, writer = os.openpty()
    with (
        open(reader) as screen,
        ThreadPoolExecutor(8) as threads,
        open(writer, "w") as terminal,
        redirect_stderr(terminal),
    ):
        is_complete = threads.submit(any, ("2,000 MB" in line for line in screen))
        with progress_bar.show_transfer("copying") as advance:
            list(threads.map(advance, [10**6] * 2000))
        assert is_complete.result(timeout=30)
