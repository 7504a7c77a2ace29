"""examples/finetune_gpt2.py fine-tunes a real model through a worker's death, fully and with LoRA."""

# ruff: noqa: E402
import json
import os
import re
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.request import ProxyHandler, build_opener

import pytest

torch = pytest.importorskip("torch")
peft = pytest.importorskip("peft")

from huggingface_hub import snapshot_download
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM, AutoTokenizer

from nodes.builtin.data.text.shakespeare import find_shakespeare
from tests.harness.gate import Gate
from tests.harness.process import Running
from tests.harness.scripts import PATIENCE, THREADS

pytestmark = [pytest.mark.usefixtures("no_orphans"), pytest.mark.timeout(900)]

SCRIPT = Path(__file__).with_name("gated_gpt2.py")
BATCH_SIZE = 4
MAX_LENGTH = 16


@pytest.fixture(scope="module")
def pretrained() -> str:
    """The directory of the model. The repository has it in several more formats."""
    files = ["*config.json", "tokenizer.json", "vocab.json", "merges.txt", "model.safetensors"]
    return snapshot_download("distilbert/distilgpt2", allow_patterns=files)


@pytest.fixture
def text(data_dir: Path) -> Path:
    return find_shakespeare(data_dir)


@dataclass
class Finetuning:
    running: Running
    gate: Gate

    def advance(self, step: int) -> None:
        self.gate.move(step)
        self.running.wait_until(lambda: bool(self.gate.arrived()), PATIENCE)

    def sent_bytes(self) -> dict[str, int]:
        """Return what each peer has sent so far, by its own counter."""

        def status(address: str) -> Any:
            with build_opener(ProxyHandler({})).open(
                f"http://{address}/status", timeout=60
            ) as page:
                return json.load(page)

        driver = re.findall(r"status page: http://([\d.:]+)/", self.running.stderr)[0]
        members = status(driver)["members"].items()
        return {name: status(member["status"])["peer"]["sent"]["bytes"] for name, member in members}

    def kill_a_worker_and_finish(self, steps: int) -> None:
        os.kill(self.gate.arrived()[0], signal.SIGKILL)
        self.gate.move(steps)
        code, result = self.running.finish(PATIENCE)
        assert code == 0, self.running.stderr
        assert (result["steps"], result["examples"]) == (steps, steps * BATCH_SIZE)
        assert (result["replaced_peers"], result["restarts"]) == (1, 0)


@contextmanager
def finetune(directory: Path, steps: int, *arguments: object) -> Iterator[Finetuning]:
    gate = Gate(directory / "gate", 1)
    command = ["run", "--json", *THREADS, "--workers", 2, "--output", "run", "--shards", 1]
    command += ["--set", "train.microbatches=2"]
    command += ["--set", "cluster.replicas=1", "--set", "checkpoint.every=3600", SCRIPT, *arguments]
    command += ["--steps", steps, "--batch-size", BATCH_SIZE, "--max-length", MAX_LENGTH]
    with Running("paramserver", *map(str, command), cwd=directory, **gate.env) as running:
        yield Finetuning(running, gate)


def mean_loss(model: Any, saved: Path, text: Path) -> float:
    """Return the loss on the beginnings of some paragraphs from all over the text."""
    paragraphs = [part for part in text.read_text().split("\n\n") if len(part) > 200][::64]
    tokenizer = AutoTokenizer.from_pretrained(saved)
    ids = tokenizer(
        paragraphs, truncation=True, max_length=MAX_LENGTH, return_tensors="pt"
    ).input_ids
    with torch.no_grad():
        return float(model(ids, labels=ids).loss)


def assert_has_final_weights(model: Any, directory: Path, names: set[str]) -> None:
    final = load_file(directory / "run/model.safetensors")
    loaded = model.state_dict()
    assert final.keys() == names
    assert all(torch.equal(loaded[name], weights) for name, weights in final.items())


@pytest.mark.long  # test_transformers.py kills the workers of a smaller model
def test_full(pretrained: str, text: Path, tmp_path: Path) -> None:
    with finetune(tmp_path, 3, text, "--model", pretrained) as training:
        training.advance(1)
        training.kill_a_worker_and_finish(3)
    saved = tmp_path / "finetuned-gpt2"
    before = mean_loss(AutoModelForCausalLM.from_pretrained(pretrained), saved, text)
    model = AutoModelForCausalLM.from_pretrained(saved)
    assert_has_final_weights(model, tmp_path, set(model.state_dict()))
    assert model.lm_head.weight is model.transformer.wte.weight
    after = mean_loss(model, saved, text)
    print(f"the loss fell from {before:.3f} to {after:.3f}")
    assert after < before - 0.1


@pytest.mark.long  # test_finetune_qlora.py trains adapters through more faults
def test_lora(pretrained: str, text: Path, tmp_path: Path) -> None:
    with finetune(tmp_path, 8, text, "--model", pretrained, "--lora") as training:
        training.advance(1)
        first = training.sent_bytes()
        training.advance(6)
        last = training.sent_bytes()
        training.kill_a_worker_and_finish(8)
    saved = tmp_path / "finetuned-gpt2"
    base = AutoModelForCausalLM.from_pretrained(pretrained)
    before = mean_loss(base, saved, text)
    model = peft.PeftModel.from_pretrained(base, saved)
    adapters = {name: value for name, value in model.state_dict().items() if "lora_" in name}
    assert_has_final_weights(model, tmp_path, set(adapters))
    after = mean_loss(model, saved, text)
    print(f"the loss fell from {before:.3f} to {after:.3f}")
    assert after < before - 0.1

    size = sum(value.nbytes for value in adapters.values())
    # Each worker sends at most one gradient per step, and the shard sends the total to both.
    for peers in (("worker-0", "worker-1"), ("shard-0",)):
        sent = sum(last[peer] - first[peer] for peer in peers) / 5
        print(f"{peers} sent {sent:,.0f} bytes per step, {sent / size:.3f} times the adapters")
        assert size <= sent < 2 * 1.2 * size
