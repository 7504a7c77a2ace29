"""A script that lacks the variables of torchrun is told what to change."""

import runpy
from pathlib import Path

import pytest

from nodes.frameworks.worker.process import describe_end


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
        runpy.run_path(str(script))
    end = describe_end(caught.value, "ddp.py", joined=False)
    if variable is None:
        assert end.exit_code == 1
        assert line in end.traceback
    else:
        assert (end.exit_code, end.traceback) == (2, "")
        assert f"ddp.py:2: the script expects torchrun to set {variable}:" in end.error
