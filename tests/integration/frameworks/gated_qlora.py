"""Runs examples/finetune_qlora.py unchanged, with a gate, and notes what each worker receives."""

import os
import runpy
from pathlib import Path
from typing import Any

from nodes.frameworks.adapters.transformers.step import TrainerSteps
from nodes.frameworks.loop.script import Script, script_of
from nodes.frameworks.torch.state.conversion import TORCH
from tests.harness.gate import gate

EXAMPLE = Path(__file__).parents[3] / "examples/finetune_qlora.py"
compute = TrainerSteps.compute
aim_at = Script.aim_at


def gated_compute(*arguments: Any) -> Any:
    script = script_of(TORCH)
    if script.is_main:
        Path(os.environ["NOTES"], "main").write_text(str(os.getpid()))
    gate(script.progress.steps)
    return compute(*arguments)


def measured_aim_at(script: Script, path: Path, *arguments: Any) -> None:
    """Note the size of a preview or a state file."""
    with Path(os.environ["NOTES"], f"received-{os.getpid()}").open("a") as notes:
        print(path.stat().st_size, file=notes)
    aim_at(script, path, *arguments)


if __name__ == "__main__":
    TrainerSteps.compute = gated_compute
    Script.aim_at = measured_aim_at
    runpy.run_path(str(EXAMPLE), run_name="__main__")
