"""Draws each step's batch from a script's data, and loads the microbatches of this worker.

Every worker draws the same batches, because all have the same shared random generators. This package
imports no framework; `nodes.frameworks.torch.loading` adds PyTorch's ``DataLoader``.

- `sources` iterates over the data, and returns to a position in it. Start reading here.
- `batches` splits a collated batch into microbatches.
- `accumulation` makes one step of several batches.
- `probes` summarizes a batch, so that workers with different data can be told apart.
"""

from nodes.frameworks.data.accumulation import AccumulatingSource
from nodes.frameworks.data.batches import (
    MIN_MIXED_ROWS,
    Part,
    StepExamples,
    Uncollated,
    copy_batch,
    split_batch,
)
from nodes.frameworks.data.probes import BatchSummary, children, probe_repeated, summarize
from nodes.frameworks.data.sources import (
    OTHER_EXAMPLES_CAUSES,
    BatchSource,
    Predict,
    check_data,
    length_of,
    open_source,
)

__all__ = [
    "MIN_MIXED_ROWS",
    "OTHER_EXAMPLES_CAUSES",
    "AccumulatingSource",
    "BatchSource",
    "BatchSummary",
    "Part",
    "Predict",
    "StepExamples",
    "Uncollated",
    "check_data",
    "children",
    "copy_batch",
    "length_of",
    "open_source",
    "probe_repeated",
    "split_batch",
    "summarize",
]
