"""Shift augmentation and reconstruction targets."""

from __future__ import annotations

import numpy as np
import pytest

from nodes.builtin.data import load_dataset
from nodes.builtin.data.config import DataConfig
from nodes.errors import DataError


def test_shift_augmentation_stays_within_each_split() -> None:
    plain = load_dataset(DataConfig(source="digits", validation=0.1))
    shifted = load_dataset(DataConfig(source="digits", validation=0.1, shift_augmentation="all"))
    train_only = load_dataset(
        DataConfig(source="digits", validation=0.1, shift_augmentation="train")
    )
    for split in ("train", "validation", "test"):
        x = getattr(plain, split).features()
        y = getattr(plain, split).labels()
        copies = getattr(shifted, split).features().reshape(5, -1, 8, 8)
        images = x.reshape(-1, 8, 8)
        np.testing.assert_array_equal(copies[0], images)
        np.testing.assert_array_equal(copies[1, :, :-1], images[:, 1:])  # up
        np.testing.assert_array_equal(copies[4, :, :, 1:], images[:, :, :-1])  # right
        assert not copies[1, :, -1].any()
        assert not copies[4, :, :, 0].any()
        np.testing.assert_array_equal(getattr(shifted, split).labels(), np.tile(y, 5))
        assert len(getattr(train_only, split).features()) == len(x) * (5 if split == "train" else 1)
    with pytest.raises(DataError, match="data.shift_augmentation requires images"):
        load_dataset(DataConfig(source="iris", shift_augmentation="all"))


def test_reconstruction_targets_are_the_preprocessed_features() -> None:
    data = load_dataset(DataConfig(source="digits", reconstruct=True))
    assert (data.task, data.outputs, data.class_names) == ("regression", 64, ())
    x, y = data.buffers(5)
    data.batch(np.arange(5), x, y)
    np.testing.assert_array_equal(x, y)
    data.test.read(2, 7, x, y)
    np.testing.assert_array_equal(x, y)
    assert y.max() == 1
