"""A text as a dataset of character windows for next-character prediction."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt
import xxhash

from nodes.data.dataset import Dataset
from nodes.data.sampling import sample_with_replacement
from paramserver.base.arrays import Floats
from paramserver.base.wording import pluralize

CHUNK_CHARS = 1 << 20
"""Characters per `numpy.bincount` call."""

Codes = npt.NDArray[Any]
"""A text as vocabulary indices [characters], uint8 or uint16."""


@dataclass(frozen=True, repr=False, eq=False)
class TextDataset(Dataset):
    """Windows of a text, where the target at each position is the next character.

    ``train_x`` and ``train_y`` are [offsets, context], with one row per possible start offset.
    Validation and test windows do not overlap. All arrays are views of a single copy of the text.

    Attributes:
        windows: The number of training windows sampled per epoch.
    """

    windows: int

    def __repr__(self) -> str:
        held_out = [
            f", {len(x):,} for {split}"
            for split, x in (("validation", self.validation_x), ("test", self.test_x))
            if len(x)
        ]
        return (
            f"<Dataset {self.name}: {len(self._text) + self.features:,} training characters, "
            f"vocabulary size {self.outputs:,}, {pluralize(self.windows, 'window')} of "
            f"{self.features} per epoch{''.join(held_out)}>"
        )

    @property
    def examples(self) -> int:
        """The number of windows per epoch."""
        return self.windows

    @property
    def _text(self) -> Codes:
        """The training text without its last ``context`` characters."""
        return self.train_x[:, 0]

    def class_counts(self) -> npt.NDArray[np.int64]:
        """Return the frequency of each character in the training text."""
        counts = np.zeros(self.outputs, np.int64)
        for start in range(0, len(self._text), CHUNK_CHARS):  # bincount copies to int64
            counts += np.bincount(self._text[start : start + CHUNK_CHARS], minlength=self.outputs)
        return counts

    def order(self, seed: int, epoch: int) -> npt.NDArray[np.int64]:
        """Sample an epoch's window offsets with replacement; they depend only on seed and epoch."""
        return sample_with_replacement(seed, epoch, self.windows, len(self.train_x))

    def batch(self, indices: npt.NDArray[np.int64], x: Floats, y: npt.NDArray[Any]) -> None:
        """Copy the windows that start at ``indices`` into ``x``, and their targets into ``y``."""
        x[...] = self.train_x[indices]
        y[...] = self.train_y[indices].reshape(y.shape)

    def fingerprint(self) -> str:
        """Return a hash of the text, its splits and the window settings; see `Dataset.fingerprint`."""
        digest = xxhash.xxh3_128()
        digest.update(f"{self.shape} {self.windows} {self.class_names}".encode())
        for text in (self._text, self.train_y[-1], *self._held_out()):
            digest.update(f"{text.dtype} {text.shape}".encode())
            digest.update(np.ascontiguousarray(text).reshape(-1).view(np.uint8).data)
        return digest.hexdigest()

    def _held_out(self) -> tuple[Codes, ...]:
        return self.validation_x, self.validation_y, self.test_x, self.test_y


def sliding_windows(text: Codes, context: int) -> tuple[Codes, Codes]:
    """Return views [offsets, context] of all input windows (stride 1) and their targets."""
    views = np.lib.stride_tricks.sliding_window_view
    return views(text[:-1], context), views(text[1:], context)


def disjoint_windows(text: Codes, context: int) -> tuple[Codes, Codes]:
    """Return views [windows, context] of the non-overlapping input windows and their targets."""
    windows = max(len(text) - 1, 0) // context
    used = windows * context
    return text[:used].reshape(windows, context), text[1 : used + 1].reshape(windows, context)
