"""``paramserver set`` validates its argument before it connects."""

from __future__ import annotations

import pytest

from paramserver.cli.operate import set_value
from paramserver.errors import UserError


@pytest.mark.parametrize(
    ("assignment", "text"),
    [
        ("train.epochs=3", "only train.batch_size=N, "),
        ("train.batch_size", "a positive integer"),
        *((f"train.learning_rate={rate}", "a number from 0") for rate in ("nan", "inf", "-1", "x")),
        ("workers.a.b.enabled=no", "true or false"),
    ],
)
def test_invalid_assignment_is_refused(assignment: str, text: str) -> None:
    with pytest.raises(UserError, match=text):
        set_value(assignment)
