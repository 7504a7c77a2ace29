"""Image directories with one subdirectory per class."""

import struct
import sys
import zlib
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from nodes.data import DataConfig, Dataset, Schema, Transform, load_dataset
from nodes.data.dataset import PIXEL_SCALE
from nodes.data.readers.images import find_splits, images_by_class, list_images
from nodes.data.readers.rows import read_features, read_labeled
from nodes.errors import DataError
from paramserver.errors import NotReady

ANY = DataConfig(source="digits")


@pytest.fixture
def pillow() -> Any:
    return pytest.importorskip("PIL.Image", reason="Pillow is not installed")


@pytest.fixture
def photos(tmp_path: Path) -> Path:
    return tmp_path / "photos"


def touch(directory: Path, *names: str) -> None:
    for name in names:
        file = directory / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch()


def save(pillow: Any, file: Path, pixels: np.ndarray, **options: Any) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    pillow.fromarray(pixels).save(file, **options)


def write_images(
    pillow: Any, directory: Path, *classes: str, count: int = 5, color: bool = False
) -> None:
    """Save 4x6 images whose gray level encodes the class, with the image number in a corner."""
    for index, name in enumerate(classes):
        for number in range(count):
            pixels = np.full((4, 6, 3) if color else (4, 6), 50 * (index + 1), np.uint8)
            pixels[0, 0] = number
            save(pillow, directory / name / f"{number}.png", pixels)


def load(photos: Path, **keys: object) -> Dataset:
    return load_dataset(DataConfig.model_validate({"path": photos, **keys}))


def load_error(photos: Path, **keys: object) -> str:
    with pytest.raises(DataError) as caught:
        load(photos, **keys)
    assert len(str(caught.value).splitlines()) == 1
    return str(caught.value).replace(str(photos), "photos")


def test_each_subdirectory_is_a_class(photos: Path, capsys: pytest.CaptureFixture[str]) -> None:
    names = ("dog/2.JPG", "dog/10.jpg", "cat/old/1.png", "cat/.hidden.png", "cat/a.heic")
    touch(photos, *names, "stray.png", ".cache/x/1.png", "__MACOSX/cat/1.png")
    images = [(name, str(file.relative_to(photos))) for name, file in images_by_class(photos)]
    assert images == [("cat", "cat/old/1.png"), ("dog", "dog/10.jpg"), ("dog", "dog/2.JPG")]
    assert "photos: skipped 2 files" in (stderr := capsys.readouterr().err)
    assert "cat/a.heic, stray.png" in stderr
    assert len(list_images(photos)) == 4
    assert list_images(photos / "stray.png") == [photos / "stray.png"]
    assert list_images(photos / "cat" / "a.heic") == []


def test_split_subdirectories(photos: Path) -> None:
    touch(photos, "train/cat/1.png", "Test/cat/1.png", "val/cat/1.png")
    assert find_splits(photos) == {
        "": photos / "train",
        "_test": photos / "Test",
        "_validation": photos / "val",
    }
    touch(photos, "bus/1.png")
    assert find_splits(photos) == {"": photos}


def test_duplicate_split_directories_are_rejected(photos: Path) -> None:
    touch(photos, "train/cat/1.png", "val/cat/1.png", "validation/cat/1.png")
    assert load_error(photos).endswith("are the same split: keep one (train, val, validation)")


def test_invalid_directory_errors(photos: Path) -> None:
    assert load_error(photos) == "photos: no such directory"
    photos.touch()
    assert "photos: not a directory: set data.source" in load_error(photos)
    photos.unlink()
    touch(photos, "1.png")
    assert "photos: no class subdirectories with images: put each class" in load_error(photos)
    touch(photos, "cat/1.png")
    assert "found only one class, 'cat'" in load_error(photos)


def test_missing_pillow_error_names_the_extra(
    photos: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    touch(photos, "cat/1.png", "dog/1.png")
    monkeypatch.setitem(sys.modules, "PIL", None)
    monkeypatch.setitem(sys.modules, "PIL.Image", None)
    with pytest.raises(NotReady) as caught:
        load(photos)
    assert str(caught.value) == (
        'reading images requires Pillow: pip install "paramserver[images]"'
    )


def test_images_load_as_labeled_pixels(pillow: Any, photos: Path) -> None:
    write_images(pillow, photos, "cat", "dog")
    data = load(photos, test=0.0)
    assert (data.name, data.shape, data.class_names) == ("photos", (4, 6), ("cat", "dog"))
    assert (data.train_x.dtype, data.scale) == (np.uint8, PIXEL_SCALE)
    assert data.train_x[:, 0].tolist() == [0, 1, 2, 3, 4] * 2
    np.testing.assert_array_equal(data.train_x[:, -1], 50 * (data.train_y + 1))
    assert data.fingerprint() == load(photos, test=0.0).fingerprint()
    write_images(pillow, photos, "bird", color=True)
    assert load(photos).shape == (3, 4, 6)


def test_held_out_split_uses_training_channels_and_classes(pillow: Any, photos: Path) -> None:
    write_images(pillow, photos / "train", "cat", "dog", color=True)
    write_images(pillow, photos / "test", "dog", count=2)
    data = load(photos)
    assert (len(data.train_x), len(data.test_x), data.test_y.tolist()) == (10, 2, [1, 1])
    assert data.test_x.shape[1] == 3 * 4 * 6
    write_images(pillow, photos / "test", "cow")
    assert "directory name 'cow' is not one of the 2 classes (cat, dog)" in load_error(photos)


def test_mixed_sizes_are_resized_or_rejected(pillow: Any, photos: Path) -> None:
    write_images(pillow, photos, "cat", "dog")
    save(pillow, photos / "dog" / "wide.png", np.zeros((4, 9), np.uint8))
    assert load_error(photos) == (
        "photos/dog/wide.png: [height, width] is [4, 9], but other images are [4, 6]: set "
        "data.image_size to resize all images"
    )
    assert load(photos, image_size=[2, 3]).shape == (2, 3)
    assert load(photos, image_size=8).shape == (8, 8)


def test_exif_rotation_transparency_and_16_bit(pillow: Any, photos: Path) -> None:
    pixels = np.arange(24, dtype=np.uint8).reshape(4, 6)
    exif = pillow.Exif()
    exif[0x0112] = 6  # EXIF orientation: rotate 90° clockwise
    save(pillow, photos / "a" / "turned.png", pixels, exif=exif)
    clear = np.zeros((6, 4, 2), np.uint8)
    clear[:, 2:, 1] = 255
    save(pillow, photos / "b" / "clear.png", clear)
    deep = (pixels.T.astype(np.uint16) << 8) + 99
    save(pillow, photos / "c" / "deep.png", deep)
    first, second, third = load(photos, test=0.0).train_x.reshape(3, 6, 4)
    np.testing.assert_array_equal(first, np.rot90(pixels, -1))
    np.testing.assert_array_equal(second, np.repeat([[255, 255, 0, 0]], 6, axis=0))
    np.testing.assert_array_equal(third, pixels.T)


def png(width: int, height: int) -> bytes:
    """Return a PNG file with a valid header but no pixel data."""
    parts = ((b"IHDR", struct.pack(">2I5B", width, height, 8, 0, 0, 0, 0)), (b"IDAT", b""))
    chunks = (
        struct.pack(">I", len(data)) + name + data + struct.pack(">I", zlib.crc32(name + data))
        for name, data in parts
    )
    return b"\x89PNG\r\n\x1a\n" + b"".join(chunks)


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"", "corrupt, or not a supported image"),
        (b"no image\n" * 99, "corrupt, or not a supported image"),
        (b"%!PS-Adobe-3.0 EPSF-3.0\n%%BoundingBox: 0 0 9 9\n", "corrupt, or not a supported image"),
        (png(4, 6), "cannot be read"),
        (png(12_000, 12_000), "12000x12000 exceeds the limit of 134,217,728"),
        (png(60_000, 60_000), "cannot be read: Image size (3600000000 pixels) exceeds limit"),
    ],
)
def test_corrupt_image_error_names_the_file(
    pillow: Any, photos: Path, content: bytes, message: str
) -> None:
    write_images(pillow, photos, "cat", "dog")
    (photos / "dog" / "5.png").write_bytes(content)
    assert load_error(photos).startswith(f"photos/dog/5.png: {message}")


def test_prediction_images_match_the_training_format(pillow: Any, photos: Path) -> None:
    write_images(pillow, photos, "cat", "dog", color=True)
    data = load(photos)
    np.testing.assert_array_equal(
        read_features(photos / "cat" / "3.png", data.schema, ANY)[0].reshape(3, 4, 6)[:, 0, 0], 3
    )
    rows = read_labeled(photos, data.schema, ANY)
    assert (rows.x.shape, rows.y.tolist()) == ((10, 72), [0] * 5 + [1] * 5)
    small = Schema("classification", (2, 3), 2, ("cat", "dog"), Transform(scale=1 / 16))
    x = read_features(photos, small, ANY)
    assert x.shape == (10, 6)
    assert x[-1, -1] == pytest.approx(100 * 16 / 255)
    with pytest.raises(DataError, match="has no labels: pass a directory of images by class"):
        read_labeled(photos / "cat" / "3.png", data.schema, ANY)
    with pytest.raises(DataError, match="the model was not trained on images"):
        read_features(photos, Schema("classification", (4,), 2), ANY)
