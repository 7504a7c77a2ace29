"""Trains with an optimizer and a schedule that have state."""

import sys

import torch

import paramserver.torch

torch.manual_seed(0)
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
run = paramserver.torch.prepare(model, optimizer, schedule)
for _ in run.epochs(int(sys.argv[-1])):
    for batch in run.steps(list(torch.arange(32.0).reshape(2, 8, 2) / 32)):
        optimizer.zero_grad()
        for x in batch:
            run.backward((model(x) - 3).square().mean())
        optimizer.step()
        schedule.step()
