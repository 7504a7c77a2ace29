"""Transforms that make other examples: moved images, and answers that are the examples."""

from __future__ import annotations

import numpy as np
import pytest

from nodes.data import load_dataset
from nodes.data.config import DataConfig
from nodes.errors import DataError


def test_images_are_moved_by_a_pixel_on_their_side_of_the_split() -> None:
    plain = load_dataset(DataConfig(source="digits", validation=0.1))
    moved = load_dataset(DataConfig(source="digits", validation=0.1, shift_augmentation="all"))
    few = load_dataset(DataConfig(source="digits", validation=0.1, shift_augmentation="train"))
    for part in ("train", "validation", "test"):
        x, y = getattr(plain, f"{part}_x"), getattr(plain, f"{part}_y")
        found = getattr(moved, f"{part}_x").reshape(5, -1, 8, 8)
        images = x.reshape(-1, 8, 8)
        np.testing.assert_array_equal(found[0], images)
        np.testing.assert_array_equal(found[1, :, :-1], images[:, 1:])  # up
        np.testing.assert_array_equal(found[4, :, :, 1:], images[:, :, :-1])  # right
        assert not found[1, :, -1].any()
        assert not found[4, :, :, 0].any()
        np.testing.assert_array_equal(getattr(moved, f"{part}_y"), np.tile(y, 5))
        assert len(getattr(few, f"{part}_x")) == len(x) * (5 if part == "train" else 1)
    with pytest.raises(DataError, match="data.shift_augmentation moves images"):
        load_dataset(DataConfig(source="iris", shift_augmentation="all"))


def test_an_autoencoder_s_answers_are_its_prepared_examples() -> None:
    data = load_dataset(DataConfig(source="digits", reconstruct=True))
    assert (data.task, data.outputs, data.class_names) == ("regression", 64, ())
    x, y = data.buffers(5)
    data.batch(np.arange(5), x, y)
    np.testing.assert_array_equal(x, y)
    data.test_batch(2, 7, x, y)
    np.testing.assert_array_equal(x, y)
    assert y.max() == 1
