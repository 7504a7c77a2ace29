"""A script's mistake, such as a lack of torchrun's variables, is reported with what to change."""

from pathlib import Path

import pytest

from nodes.frameworks.worker.process import describe_end
from paramserver.errors import UserError
from tests.harness.numpy_scripts.adapter import Model, NumpyRun


@pytest.mark.parametrize(
    ("line", "variable"),
    [
        ("os.environ['LOCAL_RANK']", "LOCAL_RANK"),
        ("int(os.getenv('WORLD_SIZE'))", "WORLD_SIZE"),
        ("assert 'RANK' in os.environ", "RANK"),
        ("{}['RANK']", None),
        ("os.environ['NO_SUCH_TOKEN']", None),
        ("1 / int(os.getenv('RANK', 0))", None),
    ],
)
def test_only_a_missing_variable_is_blamed(line: str, variable: str | None, tmp_path: Path) -> None:
    script = tmp_path / "ddp.py"
    script.write_text(f"import os\n{line}\n")
    with pytest.raises((KeyError, TypeError, AssertionError, ZeroDivisionError)) as caught:
        exec(compile(script.read_text(), script, "exec"), {})
    end = describe_end(caught.value, "ddp.py", joined=False)
    if variable is None:
        assert end.exit_code == 1
        assert line in end.traceback
    else:
        assert (end.exit_code, end.traceback) == (2, "")
        assert f"ddp.py:2: the script expects torchrun to set {variable}:" in end.error


def test_the_usual_causes_of_a_mistake_keep_their_lines(tmp_path: Path) -> None:
    script = tmp_path / "train.py"
    script.write_text("raise mistake\n")
    with pytest.raises(UserError) as caught:
        exec(
            compile(script.read_text(), script, "exec"),
            {"mistake": UserError("it  differs\n- a cause")},
        )
    first, cause = describe_end(caught.value, "train.py", joined=True).error.splitlines()
    assert first.endswith("train.py:1: it differs (at `raise mistake`)")
    assert cause == "- a cause"


def test_one_of_several_ranks_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setenv("WORLD_SIZE", "2")
    with pytest.raises(UserError, match="2 ranks of torchrun"):
        NumpyRun(Model(1))
