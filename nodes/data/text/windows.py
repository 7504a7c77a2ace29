"""A text as a data set: windows of its characters, each answered by the character that follows."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt
import xxhash

from nodes.data.dataset import Dataset
from nodes.data.sampling import draws
from paramserver.base.arrays import Floats
from paramserver.base.wording import pluralize

BLOCK = 1 << 20
"""Characters that are counted at once."""

Codes = npt.NDArray[Any]
"""A text [characters], as the characters' numbers in the vocabulary: uint8 or uint16."""


@dataclass(frozen=True, repr=False, eq=False)
class TextDataset(Dataset):
    """Windows of a text, in which every character is answered by the next one.

    ``train_x`` and ``train_y`` [places, characters] have a row for each place where a window can begin.
    An epoch draws ``windows`` of them. The windows of validation and test lie side by side. All are
    views of the text, which is in memory once.
    """

    windows: int

    def __repr__(self) -> str:
        held = [
            f", {len(x):,} to {use}"
            for use, x in (("validate", self.validation_x), ("test", self.test_x))
            if len(x)
        ]
        return (
            f"<Dataset {self.name}: a text of {self.outputs:,} different characters, "
            f"{len(self._text) + self.features:,} to train on; {pluralize(self.windows, 'window')} of "
            f"{self.features} an epoch{''.join(held)}>"
        )

    @property
    def examples(self) -> int:
        """The number of windows of an epoch."""
        return self.windows

    @property
    def _text(self) -> Codes:
        """The text that windows are drawn from, but for the last window's end."""
        return self.train_x[:, 0]

    def class_counts(self) -> npt.NDArray[np.int64]:
        """Return how often each character comes in the text."""
        counts = np.zeros(self.outputs, np.int64)
        for start in range(0, len(self._text), BLOCK):  # numpy counts in numbers of 8 bytes
            counts += np.bincount(self._text[start : start + BLOCK], minlength=self.outputs)
        return counts

    def order(self, seed: int, epoch: int) -> npt.NDArray[np.int64]:
        """Draw the places where an epoch's windows begin, by seed and epoch alone."""
        return draws(seed, epoch, self.windows, len(self.train_x))

    def batch(self, indices: npt.NDArray[np.int64], x: Floats, y: npt.NDArray[Any]) -> None:
        """Copy the windows that begin at ``indices`` into ``x``, and their answers into ``y``."""
        x[...] = self.train_x[indices]
        y[...] = self.train_y[indices].reshape(y.shape)

    def fingerprint(self) -> str:
        """Return a checksum of all that training depends on, as `Dataset.fingerprint`."""
        digest = xxhash.xxh3_128()
        digest.update(f"{self.shape} {self.windows} {self.class_names}".encode())
        for text in (self._text, self.train_y[-1], *self._held()):
            digest.update(f"{text.dtype} {text.shape}".encode())
            digest.update(np.ascontiguousarray(text).reshape(-1).view(np.uint8).data)
        return digest.hexdigest()

    def _held(self) -> tuple[Codes, ...]:
        return self.validation_x, self.validation_y, self.test_x, self.test_y


def everywhere(text: Codes, context: int) -> tuple[Codes, Codes]:
    """Return all windows of a text and their answers, as views [places, context]."""
    views = np.lib.stride_tricks.sliding_window_view
    return views(text[:-1], context), views(text[1:], context)


def side_by_side(text: Codes, context: int) -> tuple[Codes, Codes]:
    """Return the windows of a text that do not overlap, and their answers, as views."""
    windows = max(len(text) - 1, 0) // context
    used = windows * context
    return text[:used].reshape(windows, context), text[1 : used + 1].reshape(windows, context)
