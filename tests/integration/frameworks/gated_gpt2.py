"""Runs examples/finetune_gpt2.py unchanged, with a gate in its loop."""

import runpy
from pathlib import Path
from typing import Any

from paramserver.torch import TorchRun
from tests.harness.gate import gate

backward = TorchRun.backward


def gated_backward(run: TorchRun, *arguments: Any, **keywords: Any) -> None:
    gate(run.step)
    backward(run, *arguments, **keywords)


if __name__ == "__main__":
    TorchRun.backward = gated_backward
    example = Path(__file__).parents[3] / "examples/finetune_gpt2.py"
    runpy.run_path(str(example), run_name="__main__")
