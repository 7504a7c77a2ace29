"""The error of a run that was stopped."""

from __future__ import annotations

import pytest

from paramserver.errors import TryAgain
from paramserver.training.result import Result


@pytest.mark.parametrize(
    ("because", "error", "expected"),
    [
        ("SIGTERM", None, "stopped: SIGTERM"),
        (None, "stopped before the run started", "stopped before the run started"),
        (None, None, "stopped"),
    ],
)
def test_a_stopped_run_says_why(because: str | None, error: str | None, expected: str) -> None:
    result = Result("run", "", status="stopped", stopped_because=because, error=error)
    with pytest.raises(TryAgain, match=f"^the run was {expected}; it has no checkpoint$"):
        result.raise_if_stopped()
