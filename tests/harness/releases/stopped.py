"""Writes a PyTorch script's run that was stopped within an epoch, and resumes it."""

from __future__ import annotations

import json
import signal
from pathlib import Path

from safetensors.numpy import load_file

from tests.harness.process import Running
from tests.harness.releases import Results
from tests.harness.releases.runs import NUMPY, command

SCRIPT = '''"""Trains in two phases, and reports the state with which it takes its first step."""

import copy
import json
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader, TensorDataset

import paramserver.torch

torch.manual_seed(0)
x = torch.arange(256.0).reshape(128, 2).sin()
loader = DataLoader(TensorDataset(x, x.sum(1, keepdim=True)), batch_size=8, shuffle=True)
model = torch.nn.Sequential(torch.nn.Linear(2, 3), torch.nn.Tanh(), torch.nn.Linear(3, 1))
for phase in range(2):
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    run = paramserver.torch.prepare(model, optimizer)
    run.state.before = copy.deepcopy(model)
    for epoch in run.epochs(2):
        for batch in run.steps(loader):
            if not Path("first.json").exists():
                tensors = [*model.parameters(), *run.state.before.parameters()]
                tensors += [one for state in optimizer.state.values() for one in state.values()]
                bits = [one.detach().numpy().tobytes().hex() for one in tensors]
                Path("first.json").write_text(json.dumps([phase, run.step, *bits]))
            optimizer.zero_grad()
            for inputs, targets in batch:
                run.backward((model(inputs) - targets).square().mean())
            optimizer.step()
            if phase == 1 and run.step >= 20 and Path("slow").exists():
                Path("waiting").touch()
                time.sleep(0.5)
'''


def write_stopped_script(home: Path, *options: str) -> None:
    (home / "fit.py").write_text(SCRIPT)
    (home / "slow").touch()
    arguments = ("run", "--peers=2", "--output=out", "--json", *options, "fit.py")
    with Running("paramserver", *arguments, cwd=home, **NUMPY) as running:
        running.wait_until((home / "waiting").exists)
        running.signal(signal.SIGTERM)
        assert running.finish()[1]["status"] == "stopped"
    for name in ("slow", "waiting", "first.json"):
        (home / name).unlink()


def resume_stopped_script(home: Path, *, is_deterministic: bool = True) -> Results:
    """Return the bits of the weights and of Adam's state after the resume, and the final weights."""
    result = json.loads(command(home, "run", "--resume=out", "--peers=1", "--json", "fit.py"))
    results = {"first": json.loads((home / "first.json").read_text()), "steps": result["steps"]}
    final = load_file(home / "out/model.safetensors") if is_deterministic else {}
    return results | {name: one.tolist() for name, one in final.items()}
