"""Turns strings and integers into 64-bit ids. Saved models depend on every value computed here."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from nodes.builtin.data.encoded import offsets
from nodes.builtin.data.pipeline.values import Ints, positions
from nodes.builtin.data.readers.tabular import cells


def mix(keys: npt.NDArray[np.uint64]) -> npt.NDArray[np.uint64]:
    """Scramble 64-bit integers into hashes, with the output function of the SplitMix64 generator."""
    keys = keys + np.uint64(0x9E3779B97F4A7C15)
    keys = (keys ^ (keys >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    keys = (keys ^ (keys >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return keys ^ (keys >> np.uint64(31))


def hash_strings(strings: pa.Array) -> npt.NDArray[np.uint64]:
    """Hash UTF-8 strings by tabulation, without a Python loop. Null counts as ""."""
    strings = strings.fill_null("")
    lengths = pc.binary_length(strings).to_numpy()
    joined = pc.binary_join(pa.ListArray.from_arrays([0, len(strings)], strings), "")[0]
    octets = np.frombuffer(joined.as_buffer(), np.uint8)
    sums = np.zeros(len(octets) + 1, np.uint64)
    np.cumsum(mix((positions(lengths) * 256 + octets).astype(np.uint64)), out=sums[1:])
    return mix(np.diff(sums[offsets(lengths)]))


MISSING_ID = int(mix(np.zeros(1, np.uint64)).view(np.int64)[0])
"""The id of a missing value: the hash of the empty string."""


def string_ids(strings: pa.Array) -> Ints:
    """Return the id of each string: the integer that it spells, if any, or else its hash.

    So "7" has the id of 7, whichever way a file stores it, but "007" does not. Integers from 2⁶³ to
    2⁶⁴ - 1 keep their bits, and are negative as int64.
    """
    ids = hash_strings(strings).view(np.int64)
    rows = np.flatnonzero(cells.to_mask(pc.ascii_is_decimal(pc.ascii_ltrim(strings, "-"))))
    rows = rows[cells.matches(strings.take(rows), r"^(0|-?[1-9]\d{0,19})$")]
    if len(rows):
        wide = strings.take(rows).cast(pa.decimal128(20))  # no 64-bit type holds both ranges
        low, high = np.frombuffer(wide.buffers()[1], "<i8", 2 * len(rows)).reshape(-1, 2).T
        fits = (high == 0) | ((high == -1) & (low < 0))
        ids[rows[fits]] = low[fits]
    return ids
