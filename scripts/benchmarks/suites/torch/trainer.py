"""The `Trainer` script of the suite ``lan``: LoRA on a model of distilgpt2's shape.

Usage: ``trainer.py [LOG_DIRECTORY]``. With a directory, it is the plain script for `python` or
`torchrun`, and logs its progress there. Without one, it is a worker of `paramserver run`. It trains
until it is killed. The weights and the tokens are random, which changes nothing about the speed.
"""

from __future__ import annotations

import json
import os
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from scripts.benchmarks.harness.frameworks import load
from scripts.benchmarks.harness.pinning import keep_freed_memory

BATCH_SIZE = 16
TOKENS = 64
EXAMPLES = 4096


def progress_log(directory: Path) -> Any:
    """Return a callback that writes the progress events of a run's event log."""

    def on_step_end(_self: object, _args: object, state: Any, _control: object, **_: Any) -> None:
        step = state.global_step
        event = {"kind": "progress", "time": time.time(), "step": step}
        with (directory / "events.jsonl").open("a") as log:
            print(json.dumps(event | {"examples": step * BATCH_SIZE}), file=log)

    directory.mkdir(exist_ok=True)
    return type("Log", (load("transformers").TrainerCallback,), {"on_step_end": on_step_end})()


def main() -> None:
    """Train with the same batch per step on any number of ranks."""
    torch, transformers, peft = map(load, ("torch", "transformers", "peft"))
    keep_freed_memory()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    torch.manual_seed(1)
    model = transformers.GPT2LMHeadModel(transformers.GPT2Config(n_layer=6, use_cache=False))
    model = peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM", fan_in_fan_out=True))
    tokens = torch.randint(model.config.vocab_size, (EXAMPLES, TOKENS))
    ranks = int(os.environ.get("WORLD_SIZE", "1"))
    arguments = transformers.TrainingArguments(
        tempfile.gettempdir(),
        per_device_train_batch_size=BATCH_SIZE // ranks,
        save_strategy="no",
        disable_tqdm=True,
        use_cpu=True,
        ddp_backend="gloo" if ranks > 1 else None,
        ddp_find_unused_parameters=False,
        ddp_broadcast_buffers=False,
    )
    examples = [{"input_ids": row, "labels": row} for row in tokens]
    trainer = transformers.Trainer(model, arguments, train_dataset=examples)
    if len(sys.argv) > 1:
        trainer.add_callback(progress_log(Path(sys.argv[1])))
    else:
        load("paramserver.transformers").prepare(trainer)
    trainer.train()


if __name__ == "__main__":
    main()
