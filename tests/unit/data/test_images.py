"""Folders of images by class."""

import struct
import sys
import zlib
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from nodes.data import DataConfig, Dataset, Schema, Transform, load_dataset
from nodes.data.dataset import PIXEL
from nodes.data.readers.images import find_parts, images_by_class, list_images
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


def touch(folder: Path, *names: str) -> None:
    for name in names:
        file = folder / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch()


def save(pillow: Any, file: Path, pixels: np.ndarray, **options: Any) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    pillow.fromarray(pixels).save(file, **options)


def fill(pillow: Any, folder: Path, *classes: str, count: int = 5, colours: bool = False) -> None:
    """Save images of 4 by 6 pixels: each has the grey of its class, and its number in a corner."""
    for place, name in enumerate(classes):
        for number in range(count):
            pixels = np.full((4, 6, 3) if colours else (4, 6), 50 * (place + 1), np.uint8)
            pixels[0, 0] = number
            save(pillow, folder / name / f"{number}.png", pixels)


def load(photos: Path, **keys: object) -> Dataset:
    return load_dataset(DataConfig.model_validate({"path": photos, **keys}))


def fault(photos: Path, **keys: object) -> str:
    with pytest.raises(DataError) as caught:
        load(photos, **keys)
    assert len(str(caught.value).splitlines()) == 1
    return str(caught.value).replace(str(photos), "photos")


def test_each_folder_is_a_class(photos: Path, capsys: pytest.CaptureFixture[str]) -> None:
    names = ("dog/2.JPG", "dog/10.jpg", "cat/old/1.png", "cat/.hidden.png", "cat/a.heic")
    touch(photos, *names, "stray.png", ".cache/x/1.png", "__MACOSX/cat/1.png")
    found = [(name, str(file.relative_to(photos))) for name, file in images_by_class(photos)]
    assert found == [("cat", "cat/old/1.png"), ("dog", "dog/10.jpg"), ("dog", "dog/2.JPG")]
    assert "photos: 2 files passed over" in (told := capsys.readouterr().err)
    assert "cat/a.heic, stray.png" in told
    assert len(list_images(photos)) == 4
    assert list_images(photos / "stray.png") == [photos / "stray.png"]
    assert list_images(photos / "cat" / "a.heic") == []


def test_folders_may_have_their_parts(photos: Path) -> None:
    touch(photos, "train/cat/1.png", "Test/cat/1.png", "val/cat/1.png")
    assert find_parts(photos) == {
        "": photos / "train",
        "_test": photos / "Test",
        "_validation": photos / "val",
    }
    touch(photos, "bus/1.png")
    assert find_parts(photos) == {"": photos}


def test_two_folders_for_one_part_are_refused(photos: Path) -> None:
    touch(photos, "train/cat/1.png", "val/cat/1.png", "validation/cat/1.png")
    assert fault(photos).endswith("mean the same part of the data: train, val, validation")


def test_what_is_no_folder_of_images_is_one_line(photos: Path) -> None:
    assert fault(photos) == "photos: no such folder"
    photos.touch()
    assert "photos: is no folder of images: give data.source" in fault(photos)
    photos.unlink()
    touch(photos, "1.png")
    assert "photos: no folders of images in it: each class has its own" in fault(photos)
    touch(photos, "cat/1.png")
    assert "images of one class only, 'cat'" in fault(photos)


def test_a_missing_package_is_named_with_its_extra(
    photos: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    touch(photos, "cat/1.png", "dog/1.png")
    monkeypatch.setitem(sys.modules, "PIL", None)
    monkeypatch.setitem(sys.modules, "PIL.Image", None)
    with pytest.raises(NotReady) as caught:
        load(photos)
    assert str(caught.value) == (
        'Pillow reads images, and is not installed: pip install "paramserver[images]"'
    )


def test_images_become_pixels_by_class(pillow: Any, photos: Path) -> None:
    fill(pillow, photos, "cat", "dog")
    data = load(photos, test=0.0)
    assert (data.name, data.shape, data.class_names) == ("photos", (4, 6), ("cat", "dog"))
    assert (data.train_x.dtype, data.scale) == (np.uint8, PIXEL)
    assert data.train_x[:, 0].tolist() == [0, 1, 2, 3, 4] * 2
    np.testing.assert_array_equal(data.train_x[:, -1], 50 * (data.train_y + 1))
    assert data.fingerprint() == load(photos, test=0.0).fingerprint()
    fill(pillow, photos, "bird", colours=True)
    assert load(photos).shape == (3, 4, 6)


def test_parts_have_the_colours_and_classes_of_the_training_images(
    pillow: Any, photos: Path
) -> None:
    fill(pillow, photos / "train", "cat", "dog", colours=True)
    fill(pillow, photos / "test", "dog", count=2)
    data = load(photos)
    assert (len(data.train_x), len(data.test_x), data.test_y.tolist()) == (10, 2, [1, 1])
    assert data.test_x.shape[1] == 3 * 4 * 6
    fill(pillow, photos / "test", "cow")
    assert "its folder 'cow' is none of the 2 classes (cat, dog)" in fault(photos)


def test_images_of_several_sizes_are_resized_or_refused(pillow: Any, photos: Path) -> None:
    fill(pillow, photos, "cat", "dog")
    save(pillow, photos / "dog" / "wide.png", np.zeros((4, 9), np.uint8))
    assert fault(photos) == (
        "photos/dog/wide.png: is 4 pixels high and 9 wide, others are 4 and 6: set data.image_size, "
        "such as [4, 6], to resize all"
    )
    assert load(photos, image_size=[2, 3]).shape == (2, 3)
    assert load(photos, image_size=8).shape == (8, 8)


def test_images_are_read_as_a_person_sees_them(pillow: Any, photos: Path) -> None:
    pixels = np.arange(24, dtype=np.uint8).reshape(4, 6)
    turned = pillow.Exif()
    turned[0x0112] = 6  # lies on its side: a viewer turns it to the right
    save(pillow, photos / "a" / "turned.png", pixels, exif=turned)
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
    """Return a PNG file that promises more than it has."""
    parts = ((b"IHDR", struct.pack(">2I5B", width, height, 8, 0, 0, 0, 0)), (b"IDAT", b""))
    chunks = (
        struct.pack(">I", len(data)) + name + data + struct.pack(">I", zlib.crc32(name + data))
        for name, data in parts
    )
    return b"\x89PNG\r\n\x1a\n" + b"".join(chunks)


@pytest.mark.parametrize(
    ("content", "says"),
    [
        (b"", "is no image"),
        (b"no image\n" * 99, "is no image"),
        (b"%!PS-Adobe-3.0 EPSF-3.0\n%%BoundingBox: 0 0 9 9\n", "is no image"),
        (png(4, 6), "cannot be read"),
        (png(12_000, 12_000), "12,000 by 12,000 pixels are more than 134,217,728"),
        (png(60_000, 60_000), "cannot be read: Image size (3600000000 pixels) exceeds limit"),
    ],
)
def test_a_broken_image_is_one_line_with_its_name(
    pillow: Any, photos: Path, content: bytes, says: str
) -> None:
    fill(pillow, photos, "cat", "dog")
    (photos / "dog" / "5.png").write_bytes(content)
    assert fault(photos).startswith(f"photos/dog/5.png: {says}")


def test_a_model_takes_images_as_it_was_trained(pillow: Any, photos: Path) -> None:
    fill(pillow, photos, "cat", "dog", colours=True)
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
    with pytest.raises(DataError, match="has no labels: give a folder of images by class"):
        read_labeled(photos / "cat" / "3.png", data.schema, ANY)
    with pytest.raises(DataError, match="the model was not trained on images"):
        read_features(photos, Schema("classification", (4,), 2), ANY)
