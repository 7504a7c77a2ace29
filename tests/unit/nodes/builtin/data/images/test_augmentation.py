"""Random flips, shifts and crops of training minibatches."""

from typing import Any

import numpy as np
import pytest

from nodes.builtin.data import DataConfig, load_dataset
from nodes.builtin.data.config import AugmentConfig
from nodes.builtin.data.images.augmentation import augment, with_augmentation
from nodes.errors import DataError

IMAGE = np.arange(2 * 6 * 8, dtype=np.float32).reshape(2, 6, 8)


def augmented(seed: int = 0, epoch: int = 0, **keys: Any) -> np.ndarray:
    images = np.repeat(IMAGE[None], 200, axis=0)
    augment(images, AugmentConfig(**keys), seed, epoch, np.arange(200))
    return images


def distinct(images: Any) -> set[bytes]:
    return {image.tobytes() for image in images}


def test_flips() -> None:
    horizontal = IMAGE[:, :, ::-1]
    vertical = IMAGE[:, ::-1]
    assert distinct(augmented(flip="horizontal")) == distinct([IMAGE, horizontal])
    assert distinct(augmented(flip="vertical")) == distinct([IMAGE, vertical])
    assert len(distinct(augmented(flip="both"))) == 4


def test_shifts_repeat_the_edge() -> None:
    padded = np.pad(IMAGE, ((0, 0), (1, 1), (1, 1)), mode="edge")
    shifts = [padded[:, top : top + 6, left : left + 8] for top, left in np.ndindex(3, 3)]
    assert distinct(augmented(shift=1)) == distinct(shifts)


def test_crops_zoom_in_and_keep_the_aspect_ratio() -> None:
    images = augmented(crop=0.25)
    across = images[:, 0, 2, 4] - images[:, 0, 2, 3]
    down = images[:, 0, 3, 3] - images[:, 0, 2, 3]
    np.testing.assert_allclose(down, 8 * across, rtol=1e-4)
    assert 0.5 <= across.min() < 0.55
    assert 0.95 < across.max() <= 1
    np.testing.assert_allclose(images[:, 1] - images[:, 0], 48, rtol=1e-5)


def test_seed_and_epoch_change_the_result() -> None:
    assert len(distinct(augmented(*key, shift=2) for key in ((0, 0), (0, 0), (1, 0), (0, 1)))) == 3


def test_only_training_is_augmented_and_microbatches_do_not_matter() -> None:
    plain = load_dataset(DataConfig(source="digits"))
    data = with_augmentation(plain, AugmentConfig(flip="both", shift=1, crop=0.5))
    (whole, labels), (parts, y), (original, _) = (data.buffers(32) for _ in range(3))
    data.minibatch(7, 2, 100, 132, whole, labels)
    for start, stop in ((0, 1), (1, 20), (20, 32)):
        data.minibatch(7, 2, 100 + start, 100 + stop, parts[start:stop], y[start:stop])
    np.testing.assert_array_equal(parts, whole)
    plain.minibatch(7, 2, 100, 132, original, y)
    np.testing.assert_array_equal(y, labels)
    assert (original != whole).any(axis=1).all()
    data.test.read(0, 32, whole, y)
    plain.test.read(0, 32, original, y)
    np.testing.assert_array_equal(whole, original)


@pytest.mark.parametrize(
    ("config", "message"),
    [
        (DataConfig(source="iris"), "requires images"),
        (DataConfig(source="digits", rescale_pixels=False), "standardized one by one"),
    ],
)
def test_unsuitable_data_is_refused(config: DataConfig, message: str) -> None:
    with pytest.raises(DataError, match=message):
        with_augmentation(load_dataset(config), AugmentConfig(shift=1))
