"""``paramserver check`` takes the noise out of a PyTorch script, and passes none that keeps it."""

import json
from pathlib import Path

import pytest

from nodes.frameworks.check import determinism
from tests.harness.process import run

torch = pytest.importorskip("torch")

SCRIPT = """
import sys
import torch
import paramserver.torch

assert torch.are_deterministic_algorithms_enabled()
torch.backends.cudnn.benchmark = True

def jitter(grad):
    assert not torch.backends.cudnn.benchmark
    if sys.argv[1] == "unavoidable":
        torch.zeros(1).put_(torch.tensor([0]), torch.ones(1))  # has no deterministic form
    elif torch.are_deterministic_algorithms_enabled():
        return grad
    generator = torch.Generator()
    generator.seed()
    return grad * (1 + 2e-7 * torch.randn(grad.shape, generator=generator))

model = torch.nn.Linear(64, 64, bias=False)
model.weight.register_hook(jitter)
optimizer = torch.optim.SGD(model.parameters(), 1.0, momentum=0.5)
loader = torch.utils.data.DataLoader(torch.randn(256, 64), 32)
average = model.weight.detach().clone()
run = paramserver.torch.prepare(model, optimizer)
for _ in run.epochs(4):
    for batch in run.steps(loader):
        optimizer.zero_grad()
        for x in batch:
            run.backward((model(x) - x).square().mean())
        optimizer.step()
        average.lerp_(model.weight.detach(), 0.05)
if run.is_main:
    torch.save(average, "average.pt")
"""


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("noise", ["avoidable", "unavoidable"])
def test_noise_does_not_hide_an_unregistered_average(noise: str, tmp_path: Path) -> None:
    (tmp_path / "fit.py").write_text(SCRIPT)
    done = run("paramserver", "check", "--json", "fit.py", noise, cwd=tmp_path, seconds=880)
    statuses = [one["status"] for one in json.loads(done.stdout)["scenarios"]]
    if noise == "avoidable":
        assert statuses == ["passed"] * 3 + ["failed"] * 3, done.stderr
        assert "wrong at the end: `average`" in done.stderr
    else:
        assert statuses == ["passed"] + ["inconclusive"] * 5, done.stderr


def test_only_a_strict_request_refuses_an_operator(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.backends.cudnn, "benchmark", True)
    monkeypatch.setattr(torch.utils.deterministic, "fill_uninitialized_memory", True)
    try:
        determinism.configure_torch(is_strict=False)
        assert not torch.backends.cudnn.benchmark
        with pytest.warns(UserWarning, match="deterministic"):
            torch.zeros(1).put_(torch.tensor([0]), torch.ones(1))
        determinism.configure_torch(is_strict=True)
        with pytest.raises(RuntimeError) as refusal:
            torch.zeros(1).put_(torch.tensor([0]), torch.ones(1))
        assert determinism.is_refusal(str(refusal.value))
    finally:
        torch.set_deterministic_debug_mode("default")
