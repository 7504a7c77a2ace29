"""Trains in two phases, and reports the state with which it takes its first step."""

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
