"""A script must not read what only one worker's microbatches have computed."""

from pathlib import Path

import pytest

from nodes.frameworks.loop.variables import check_loop
from paramserver.errors import UserError

SCRIPT = """def train():
    for x, y in batch:
        loss = criterion(model(x), y)
        run.backward(scaler.scale(loss))
        {inside}
    {after}
"""


def check(directory: Path, inside: str, after: str) -> None:
    path = directory / "train.py"
    path.write_text(SCRIPT.format(inside=inside, after=after))
    check_loop(str(path), 2)


@pytest.mark.parametrize(
    ("inside", "after", "name"),
    [
        ("pass", "print(loss.item())", "loss"),
        ("total += loss.item()", "print(total)", "total"),
        ("losses.append(float(loss))", "scheduler.step(mean(losses))", "losses"),
    ],
)
def test_a_microbatchs_loss_is_refused_after_the_loop(
    tmp_path: Path, inside: str, after: str, name: str
) -> None:
    with pytest.raises(UserError, match=rf"train.py:6 reads `{name}`.*batch.loss"):
        check(tmp_path, inside, after)


def test_another_accumulator_gets_a_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    check(tmp_path, "correct += hits(y)", "print(correct)")
    assert "reads `correct`" in caplog.text


@pytest.mark.parametrize(
    "after",
    ["loss = batch.loss; print(loss)", "scaler.step(optimizer)", "[loss for loss in history]"],
)
def test_the_steps_own_values_are_accepted(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, after: str
) -> None:
    check(tmp_path, "pass", after)
    assert not caplog.text
