"""Generates a click log shaped like Criteo's, as Parquet and in Vowpal Wabbit's text format."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import numpy as np
import numpy.typing as npt
import pyarrow as pa
from pyarrow import csv, parquet

from paramserver.config.spec.rows import keys_of

CARDINALITIES = (
    *[64] * 13,
    *(1460, 583, 10_131_227, 2_202_608, 305, 24, 12_517, 633, 3, 93_145, 5683, 8_351_593, 3194),
    *(27, 14_992, 5_461_306, 10, 5652, 2173, 4, 7_046_547, 18, 15, 286_181, 105, 142_572),
)
"""Thirteen bucketized counts, then the numbers of categories in Criteo's Kaggle data."""
EXPONENT = 1.1
WEIGHT_SCALE = 0.2
BIAS = -1.3
LABEL = "clicked"


def log_loss(logits: npt.NDArray[np.floating], clicked: npt.NDArray[np.bool_]) -> float:
    """Return the mean negative log-likelihood in nats."""
    return float(np.logaddexp(0, np.where(clicked, -logits, logits)).mean(dtype=np.float64))


def write_clicks(directory: Path, sizes: Mapping[str, int]) -> tuple[float, int]:
    """Write ``SPLIT.parquet`` and ``SPLIT.vw`` for each split, with the same ids and labels.

    The labels follow a logistic model with a normally distributed weight for each id.

    Args:
        directory: Receives the files.
        sizes: The number of examples of each split.

    Returns:
        The log loss of the true weights on the last split, and the distinct ids of the first.
    """
    rng = np.random.default_rng(0)
    total = sum(sizes.values())
    logits = np.zeros(total, np.float32)
    columns = {}
    distinct = 0
    for field, count in enumerate(CARDINALITIES):
        # The inverse distribution function of a power law from 1 to count + 1.
        uniform = rng.random(total) * ((count + 1) ** (1 - EXPONENT) - 1) + 1
        ranks = np.minimum((uniform ** (1 / (1 - EXPONENT))).astype(np.int64), count) - 1
        logits += WEIGHT_SCALE * rng.standard_normal(count, np.float32)[ranks]
        columns[f"C{field}"] = (keys_of(ranks + (field << 32)) >> np.uint64(32)).astype(np.uint32)
        distinct += int(np.count_nonzero(np.bincount(ranks[: next(iter(sizes.values()))])))
    logits += BIAS - logits.mean()
    clicked = logits > rng.logistic(size=total)
    table = pa.table({**columns, LABEL: clicked.astype(np.int8)})
    # One namespace is the fastest for Vowpal Wabbit; the ids of the fields differ.
    text = pa.table({LABEL: np.where(clicked, 1, -1), "bar": pa.repeat("|", total), **columns})
    options = csv.WriteOptions(include_header=False, delimiter=" ", quoting_style="none")
    start = stop = 0
    for split, size in sizes.items():
        start = stop
        stop = stop + size
        parquet.write_table(table[start:stop], directory / f"{split}.parquet")
        csv.write_csv(text[start:stop], directory / f"{split}.vw", options)
    return log_loss(logits[start:], clicked[start:]), distinct
