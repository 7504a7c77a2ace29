"""The baseline without a network: ``torch.nn.Embedding(sparse=True)`` with AdaGrad."""

from __future__ import annotations

import os
import time

from scripts.benchmarks.harness.channel import ParentChannel
from scripts.benchmarks.harness.frameworks import load
from scripts.benchmarks.harness.pinning import keep_freed_memory
from scripts.benchmarks.harness.results import Prepared
from scripts.benchmarks.harness.timing import thread_counts
from scripts.benchmarks.suites.sparse import workload


class TorchRows:
    """Looks rows up by their numbers, so it needs no index, and updates them."""

    def __init__(self, *, cores: int, quick: bool) -> None:
        keep_freed_memory()
        os.environ["THP_MEM_ALLOC_ENABLE"] = "1"  # huge pages for the table, as our shards have
        self.torch = torch = load("torch")
        torch.sparse.check_sparse_tensor_invariants.disable()
        rows = workload.QUICK_ROWS if quick else workload.ROWS
        self._cores = cores
        self._batches = [*map(torch.from_numpy, workload.zipf_batches(rows, quick=quick))]
        self._gradients = torch.from_numpy(workload.gradients())
        self._embedding = torch.nn.Embedding(rows, workload.DIM, sparse=True)
        torch.nn.init.zeros_(self._embedding.weight)
        self._optimizer = torch.optim.Adagrad(self._embedding.parameters(), workload.LEARNING_RATE)
        self._prepared: Prepared | None = None

    async def prepare(self) -> Prepared:
        """Train for one round, which gives the checksum; then select the fastest thread count."""
        if self._prepared is None:
            self._time_round()
            checksum = float(self._embedding(self._batches[0]).detach().abs().sum())
            threads = min(thread_counts(self._cores), key=self._time_threads)
            self.torch.set_num_threads(threads)
            self._prepared = Prepared(checksum, threads=threads)
        return self._prepared

    async def measure(self) -> dict[str, float]:
        """Return the mean seconds per step."""
        return {"seconds": self._time_round()}

    def _time_threads(self, threads: int) -> float:
        self.torch.set_num_threads(threads)
        return min(self._time_round() for _ in range(3))

    def _time_round(self) -> float:
        start = time.perf_counter()
        for rows in self._batches:
            self._optimizer.zero_grad()
            self._embedding(rows).backward(self._gradients)
            self._optimizer.step()
        return (time.perf_counter() - start) / len(self._batches)


async def role(channel: ParentChannel) -> None:
    """Time PyTorch."""
    rows = TorchRows(**channel.tuning_args)
    await channel.serve_requests(f"PyTorch {rows.torch.__version__}", rows)
