"""examples/finetune_qlora.py is bit-identical under faults, and never copies its base model."""

from __future__ import annotations

import os
import random
import re
import runpy
import signal
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import peft
import pytest
import tokenizers
import torch
import transformers
from huggingface_hub import snapshot_download
from safetensors.torch import load_file

import paramserver.transformers
from tests.harness.gate import Gate
from tests.harness.process import Running
from tests.harness.scripts import PATIENCE, THREADS, SavingGroup, new_script, train
from tests.integration.frameworks import accelerate_patterns, gated_qlora

pytestmark = [
    pytest.mark.timeout(1800),
    pytest.mark.filterwarnings("ignore::UserWarning", "ignore::FutureWarning"),  # of the libraries
]

WORDS = ["pad", "end", "to", "be", "or", "not", "that", "is", "the", "question"]


@pytest.fixture(autouse=True)
def _like_a_worker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Work in a directory with a text, and with as many threads as a worker has."""
    monkeypatch.setenv("CI", "true")  # or TRL would send telemetry
    monkeypatch.setenv("NOTES", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    lines = [" ".join(random.Random(i).choices(WORDS[2:], k=3 + i % 5)) for i in range(200)]
    Path("text").write_text("\n\n".join(lines))
    accelerate_patterns.reset()
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


def tiny() -> str:
    """Save a model that just exceeds `EPOCH_MARK_BYTES`, as any real one does, and return its path."""
    directory = str(Path("base").absolute())
    torch.manual_seed(0)
    sizes = {"hidden_size": 512, "intermediate_size": 512, "num_attention_heads": 4}
    config = transformers.LlamaConfig(vocab_size=8192, num_hidden_layers=1, **sizes)
    transformers.LlamaForCausalLM(config).save_pretrained(directory)
    vocabulary = {word: index for index, word in enumerate(WORDS)}
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, "pad"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    transformers.PreTrainedTokenizerFast(
        tokenizer_object=words, pad_token="pad", eos_token="end"
    ).save_pretrained(directory)
    return directory


def smollm2() -> str:
    return snapshot_download("HuggingFaceTB/SmolLM2-135M", allow_patterns=["*.json", "model.*"])


def train_here(arguments: list[str], group: Any = None, **settings: Any) -> Any:
    """Execute the example in this process, with further ``settings``, and return its trainer."""
    prepare = paramserver.transformers.prepare

    def adjust(trainer: Any) -> None:
        vars(trainer.args).update(settings)
        prepare(trainer)

    with (
        new_script(group),
        mock.patch.object(sys, "argv", ["", *arguments]),
        mock.patch.object(paramserver.transformers, "prepare", side_effect=adjust) as spy,
    ):
        runpy.run_path(str(gated_qlora.EXAMPLE))["main"]()
    return spy.call_args.args[0]


def trained_bytes(trainer: Any) -> tuple[int, int]:
    """Return the size of the adapter and that of its optimizer state. Shared tensors count once."""
    state = trainer.optimizer.state
    tensors = [one for own in state.values() for one in own.values() if torch.is_tensor(one)]
    sizes = {one.data_ptr(): one.nbytes for one in tensors}
    return sum(parameter.nbytes for parameter in state), sum(sizes.values())


def train_with_faults(directory: Path, arguments: list[str]) -> tuple[int, int]:
    """Kill the main worker, let its replacement join, stop and resume.

    Returns:
        The bytes of all state files that the replacement has received, and those of the largest
        checkpoint.
    """
    gate = Gate(directory / "gate", 1)
    command = ["--set", "train.microbatches=2", gated_qlora.__file__, *arguments]
    options = ["--json", *THREADS, "--workers", "2", "--shards", "1", "--output", "run"]
    with Running("paramserver", "run", *options, *command, cwd=directory, **gate.env) as running:

        def registrations() -> int:
            events = Path("run/events.jsonl").read_text()
            return len(re.findall(r'"kind": ?"(?:joined|recovered)"', events))

        running.wait_until(lambda: len(gate.arrived()) == 2, PATIENCE)
        first_workers = gate.arrived()
        os.kill(int(Path("main").read_text()), signal.SIGKILL)
        gate.move(2)
        running.wait_until(lambda: registrations() > 2, PATIENCE)
        gate.move(3, crawl=True)
        running.wait_until(lambda: len(gate.arrived()) == 2, PATIENCE)
        (newcomer,) = set(gate.arrived()) - set(first_workers)
        running.signal(signal.SIGINT)
        _, stopped = running.finish(PATIENCE)
    assert (stopped["status"], stopped["restarts"]) == ("stopped", 0), running.stderr
    assert not stopped["turned_away"], running.stderr
    join = sum(map(int, Path(f"received-{newcomer}").read_text().split()))
    folders = Path("run/checkpoints").iterdir()
    checkpoint = max(sum(path.stat().st_size for path in one.rglob("*")) for one in folders)
    resumed = train(directory, "--peers", "1", "--resume", "run", *command)
    assert resumed["steps"] > stopped["steps"]
    return join, checkpoint


# CI has the next test, joins in test_torch_quantized.py, and kills in test_transformers.py.
@pytest.mark.long
@pytest.mark.usefixtures("no_orphans")
@pytest.mark.parametrize(("base", "steps"), [(tiny, 24), (smollm2, 12)])
def test_a_kill_a_join_and_a_resume(base: Callable[[], str], steps: int, tmp_path: Path) -> None:
    arguments = ["text", "--model", base(), "--steps", str(steps), "--batch-size", "2"]
    adapter, optimizer = trained_bytes(train_here([*arguments, "--save-to", "undisturbed"]))
    join, checkpoint = train_with_faults(tmp_path, arguments)
    exported = Path("run/model.safetensors").stat().st_size
    print(f"bytes: {adapter=:,} {optimizer=:,} {join=:,} {checkpoint=:,} {exported=:,}")

    saved = Path("adapter/adapter_model.safetensors")
    assert saved.read_bytes() == Path("undisturbed", saved.name).read_bytes()
    assert all(one.any() for one in load_file(saved).values())  # half of them start at zero
    assert 1 <= join / (adapter + optimizer) <= 1.2
    assert 1 <= checkpoint / (adapter + optimizer) <= 1.2
    assert sum(one.nbytes for one in load_file("run/model.safetensors").values()) == adapter


def test_the_best_model_is_only_the_adapter(tmp_path: Path) -> None:
    """This test also follows the guide in quantizing the base once, and in loading the result."""
    base = tiny()
    runpy.run_path(str(gated_qlora.EXAMPLE))["load_base"](base).save_pretrained("quantized")
    transformers.AutoTokenizer.from_pretrained(base).save_pretrained("quantized")
    arguments = ["text", "--model", "quantized", "--steps", "4", "--batch-size", "2"]
    # The highest loss counts as the best, so that the best model is not the last one.
    settings = {"metric_for_best_model": "loss", "greater_is_better": True}
    settings |= {"load_best_model_at_end": True, "save_strategy": "steps", "save_steps": 1}
    group = SavingGroup(tmp_path)
    adapter, optimizer = trained_bytes(train_here(arguments, group, **settings))
    assert max(path.stat().st_size for path in group.saved) < 2 * adapter + optimizer + 50_000
    train_here([*arguments, "--save-to", "resumed"], SavingGroup(start=group.saved[3]), **settings)
    best = Path("adapter/checkpoint-1/adapter_model.safetensors")
    assert Path("resumed", best.name).read_bytes() == best.read_bytes()
    assert peft.AutoPeftModelForCausalLM.from_pretrained("resumed").is_loaded_in_4bit
