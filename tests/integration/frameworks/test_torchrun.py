"""A script for torchrun keeps its DDP code, and is told what to change if it executes that code."""

import shlex
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest
import torch
from torch.testing._internal.distributed.fake_pg import FakeStore

import paramserver.torch
from nodes.frameworks.adapters.run import AdapterRun
from nodes.frameworks.loop import AdapterOptions
from nodes.frameworks.worker.process import describe_end
from paramserver.errors import UserError
from tests.harness.process import ROOT, environment
from tests.harness.scripts import PATIENCE


@pytest.mark.parametrize(
    "call",
    [
        lambda: torch.distributed.init_process_group("gloo"),
        lambda: torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1)),
        lambda: torch.utils.data.DistributedSampler(range(4)),
        lambda: torch.distributed.all_reduce(torch.ones(1)),
    ],
)
def test_one_line_names_the_call_and_the_remedy(call: Callable[[], object]) -> None:
    with pytest.raises(ValueError, match="init") as caught:
        call()
    end = describe_end(caught.value, "ddp.py", joined=False)
    assert (end.exit_code, end.traceback) == (2, "")
    assert "paramserver.torch.prepare" in end.error
    assert "(at `lambda: torch." in end.error


def test_a_rank_cannot_be_a_run_of_its_own() -> None:
    torch.distributed.init_process_group("fake", store=FakeStore(), rank=1, world_size=2)
    try:
        with pytest.raises(UserError, match="one of 2 ranks"):
            paramserver.torch.prepare(torch.nn.Linear(1, 1))
    finally:
        torch.distributed.destroy_process_group()


def test_a_rank_without_a_process_group_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RANK", "1")
    monkeypatch.setenv("WORLD_SIZE", "2")
    for prepare in (paramserver.torch.prepare, partial(AdapterRun, options=AdapterOptions())):
        with pytest.raises(UserError, match="2 ranks of torchrun"):
            prepare(torch.nn.Linear(1, 1))


@pytest.mark.timeout(2 * PATIENCE)
def test_both_commands_of_the_guide_train_the_same_model(tmp_path: Path) -> None:
    example = "examples/pytorch_ddp.py"
    (tmp_path / "examples").mkdir()
    (tmp_path / example).write_text((ROOT / example).read_text())
    guide = (ROOT / "docs/how-to/from-ddp.md").read_text()
    models = []
    for line in guide.splitlines():
        if line.startswith(("torchrun ", "paramserver ")) and example in line:
            program, *arguments = shlex.split(line)
            subprocess.run(
                [Path(sys.executable).with_name(program), *arguments, "--no-shuffle", "--epochs=2"],
                cwd=tmp_path,
                env=environment(GLOO_SOCKET_IFNAME="lo", PET_LOCAL_ADDR="127.0.0.1"),
                timeout=PATIENCE,
                check=True,
            )
            models.append(torch.load(tmp_path / "digits.pt"))
            (tmp_path / "digits.pt").unlink()
    with_ddp, with_paramserver = models
    torch.testing.assert_close(with_paramserver, with_ddp)
