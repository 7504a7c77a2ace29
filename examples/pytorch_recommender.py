"""Train a recommender whose embeddings live on the shards, with 64-bit ids and no vocabulary.

    pip install torch
    paramserver run --peers 2 examples/pytorch_recommender.py

Kill a worker or a shard during training, and the run continues.
"""

import torch
from torch import nn
from torch.nn.functional import binary_cross_entropy_with_logits
from torch.utils.data import DataLoader, TensorDataset

import paramserver.torch

# Generated clicks: a user likes an item if their hidden vectors agree. Ids are random, like hashes.
torch.manual_seed(0)
user_ids = torch.randint(1 << 62, (600,))
item_ids = torch.randint(1 << 62, (300,))
user = torch.randint(600, (60_000,))
item = torch.randint(300, (60_000,))
clicked = ((torch.randn(600, 4)[user] * torch.randn(300, 4)[item]).sum(1) > 0).float()
clicks = TensorDataset(user_ids[user], item_ids[item], clicked)
loader = DataLoader(TensorDataset(*clicks[:55_000]), batch_size=1000, shuffle=True)


class Recommender(nn.Module):
    """Matrix factorization with a learned output layer."""

    def __init__(self) -> None:
        super().__init__()
        adagrad = paramserver.SparseOptimizer(name="adagrad", learning_rate=0.2)
        self.users = paramserver.torch.Embedding(8, optimizer=adagrad)
        self.items = paramserver.torch.Embedding(8, optimizer=adagrad)
        self.head = nn.Linear(8, 1)

    def forward(self, users: torch.Tensor, items: torch.Tensor) -> torch.Tensor:
        """Return the logit of a click for each pair of ids."""
        logits: torch.Tensor = self.head(self.users(users) * self.items(items))
        return logits.squeeze(1)


device = torch.accelerator.current_accelerator() if torch.accelerator.is_available() else "cpu"
model = Recommender().to(device)
optimizer = torch.optim.Adam(model.parameters(), lr=0.02)

run = paramserver.torch.prepare(model, optimizer)
for _ in run.epochs(4):
    for batch in run.steps(loader):
        optimizer.zero_grad()
        for users, items, labels in batch:
            logits = model(users.to(device), items.to(device))
            run.backward(binary_cross_entropy_with_logits(logits, labels.to(device)))
        optimizer.step()

if run.is_main:
    torch.save(model.state_dict(), "recommender.pt")
    served = Recommender()
    served.load_state_dict(torch.load("recommender.pt", "cpu", mmap=True))
    users, items, labels = clicks[55_000:]
    with torch.no_grad():
        accuracy = ((served(users, items) > 0) == labels).float().mean()
    print(f"{len(served.users.rows()[0])} users, accuracy {accuracy:.3f}")
