"""Train a PyTorch network on handwritten digits, on any number of workers.

    pip install torch
    paramserver run --peers 2 examples/pytorch_digits.py

Kill a worker or a shard during training, and the run continues.
"""

from importlib import resources

import numpy as np
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

import paramserver.torch

torch.manual_seed(0)
rows = np.loadtxt(resources.files("nodes.builtin.data") / "bundled/digits.csv.gz", delimiter=",")
images = torch.tensor(rows[:, :64] / 16, dtype=torch.float32).view(-1, 1, 8, 8)
labels = torch.tensor(rows[:, 64], dtype=torch.long)
loader = DataLoader(TensorDataset(images[:1437], labels[:1437]), batch_size=64, shuffle=True)

device = torch.accelerator.current_accelerator() if torch.accelerator.is_available() else "cpu"
model = nn.Sequential(
    nn.Conv2d(1, 16, 3, bias=False),
    nn.BatchNorm2d(16),
    nn.ReLU(),
    nn.Flatten(),
    nn.Dropout(0.2),
    nn.Linear(16 * 6 * 6, 10),
).to(device)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 10 * len(loader))

run = paramserver.torch.prepare(model, optimizer, scheduler)
for _ in run.epochs(10):
    for batch in run.steps(loader):
        optimizer.zero_grad()
        for x, y in batch:
            run.backward(cross_entropy(model(x.to(device)), y.to(device)))
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        scheduler.step()

if run.is_main:
    torch.save(model.state_dict(), "digits.pt")
    with torch.no_grad():
        predictions = model.eval()(images[1437:].to(device)).argmax(dim=1).cpu()
    print(f"accuracy {(predictions == labels[1437:]).float().mean():.3f}")
