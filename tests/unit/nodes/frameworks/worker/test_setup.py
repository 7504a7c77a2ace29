"""`host_first` lets one worker go first, and PyTorch is set up when a script imports it."""

import fcntl
import importlib
import os
import re
import sys
from collections import Counter
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from nodes.frameworks.settings import load_script_config
from nodes.frameworks.worker import setup
from paramserver.base import Watchdog
from paramserver.errors import NotReady, UserError


def test_the_block_is_exclusive_until_one_worker_has_completed_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    group = SimpleNamespace(
        lock_file=tmp_path / "lock", in_host_first=False, step=0, watchdog=Watchdog()
    )
    monkeypatch.setattr(setup, "_group", group)
    exclusive = []

    def worker(*, fails: bool) -> None:
        monkeypatch.setattr(setup, "_blocks", Counter())
        with setup.host_first(), setup.host_first(), group.lock_file.open() as other:
            try:
                fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
                exclusive.append(False)
            except BlockingIOError:
                exclusive.append(True)
            if fails:
                raise ConnectionError

    with pytest.raises(ConnectionError):
        worker(fails=True)
    worker(fails=False)
    worker(fails=False)
    assert exclusive == [True, True, False]
    monkeypatch.setattr("os.geteuid", lambda: group.lock_file.stat().st_uid + 1)
    with pytest.raises(NotReady, match="belongs to another user"):
        worker(fails=False)


@pytest.fixture
def torch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    """A stand-in for PyTorch, which a worker's script has imported."""
    (tmp_path / "torch.py").write_text(
        "import types\nseeds = []\nmanual_seed = seeds.append\n"
        "save = print\nserialization = types.SimpleNamespace()\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    group = SimpleNamespace(seed=7, joined=False, configure_framework=lambda: None)
    hooks = []
    monkeypatch.setattr(sys, "meta_path", [setup._SetUpTorch(group), *sys.meta_path])
    optimizers = SimpleNamespace(register_optimizer_step_pre_hook=hooks.append)
    monkeypatch.setitem(sys.modules, "torch.optim.optimizer", optimizers)
    monkeypatch.setitem(sys.modules, "torch", None)  # so that the test restores this entry
    del sys.modules["torch"]
    module = importlib.import_module("torch")
    module.group = group
    (module.step,) = hooks
    return module


def test_torch_is_seeded_after_its_import(torch: Any) -> None:
    assert torch.seeds == [7]


@pytest.mark.parametrize(
    ("callers", "line"),
    [
        ([], "paramserver.torch.prepare(model"),
        (["accelerate.optimizer"], "from paramserver.accelerate import Accelerator"),
        (["accelerate.optimizer", "transformers.trainer"], "paramserver.transformers.prepare("),
        (["lightning.pytorch.trainer.trainer"], "strategy=paramserver.lightning.Strategy()"),
    ],
)
def test_a_script_that_trains_alone_is_told_its_line_at_the_first_step(
    callers: list[str], line: str, torch: Any, monkeypatch: pytest.MonkeyPatch, caplog: Any
) -> None:
    step = torch.step
    for name in callers:
        step = eval("lambda: step()", {"__name__": name, "step": step})
    monkeypatch.delitem(sys.modules, "nodes.frameworks.loop", raising=False)
    with pytest.raises(UserError, match=re.escape(line)):
        step()
    torch.group.joined = True
    step()
    torch.group.joined = False
    monkeypatch.setitem(sys.modules, "nodes.frameworks.loop", sys)  # the script may join later
    step()
    step()
    assert caplog.text.count(line) == 1


@pytest.mark.parametrize(
    ("gpus", "given", "expected"),
    [(0, None, "false"), (0.5, None, "false"), (1, None, None), (0.5, "true", "true")],
)
def test_jax_preallocates_only_a_gpu_of_its_own(
    gpus: float, given: str | None, expected: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    variable = "XLA_PYTHON_CLIENT_PREALLOCATE"
    settings = load_script_config([], {"launch.gpus": gpus})
    monkeypatch.setattr(os, "environ", {variable: given} if given else {})
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))
    monkeypatch.setattr(setup, "_group", None)
    setup.set_up(SimpleNamespace(settings=settings, seed=0))
    assert os.environ.get(variable) == expected
