"""A script for DistributedDataParallel (DDP), of which only the one-process path uses paramserver.

Both of these commands take 64 examples in a step:

    torchrun --standalone --nproc-per-node 2 examples/pytorch_ddp.py --batch-size 32
    paramserver run --peers 2 examples/pytorch_ddp.py --batch-size 64

With --no-shuffle, they train the same model, up to rounding.
"""

import argparse
import os
from importlib import resources

import numpy as np
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import paramserver.torch

parser = argparse.ArgumentParser()
parser.add_argument("--batch-size", type=int, default=64)
parser.add_argument("--epochs", type=int, default=5)
parser.add_argument("--shuffle", action=argparse.BooleanOptionalAction, default=True)
args = parser.parse_args()

distributed = "RANK" in os.environ  # torchrun sets this variable, and paramserver does not
device = "cuda" if torch.cuda.is_available() else "cpu"
if distributed:
    torch.distributed.init_process_group()
    if device == "cuda":
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))

rows = np.loadtxt(resources.files("nodes.builtin.data") / "bundled/digits.csv.gz", delimiter=",")
table = torch.tensor(rows, dtype=torch.float32)
dataset = TensorDataset(table[:, :64] / 16, table[:, 64].long())
sampler = DistributedSampler(dataset, shuffle=args.shuffle) if distributed else None
shuffle = args.shuffle and not distributed
loader = DataLoader(dataset, args.batch_size, shuffle, sampler, drop_last=True)

torch.manual_seed(0)
model = nn.Sequential(nn.Linear(64, 128), nn.Tanh(), nn.Linear(128, 10)).to(device)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)

if distributed:
    replica = DistributedDataParallel(model)
    for epoch in range(args.epochs):
        sampler.set_epoch(epoch)
        for x, y in loader:
            optimizer.zero_grad()
            cross_entropy(replica(x.to(device)), y.to(device)).backward()
            optimizer.step()
    is_main = torch.distributed.get_rank() == 0
    torch.distributed.destroy_process_group()
else:
    run = paramserver.torch.prepare(model, optimizer)
    for _ in run.epochs(args.epochs):
        for batch in run.steps(loader):
            optimizer.zero_grad()
            for x, y in batch:
                run.backward(cross_entropy(model(x.to(device)), y.to(device)))
            optimizer.step()
    is_main = run.is_main

if is_main:
    torch.save(model.state_dict(), "digits.pt")
