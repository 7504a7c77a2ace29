"""Image directories with one subdirectory per class."""

import struct
import sys
import zlib
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from nodes.builtin.data import DataConfig, Dataset, Schema, Transform, load_dataset
from nodes.builtin.data.images.decoding import decode_image
from nodes.builtin.data.interface import InputOptions
from nodes.builtin.data.pipeline.config import Step
from nodes.builtin.data.pretrained import Pretrained
from nodes.builtin.inference.inputs import open_inputs
from nodes.errors import DataError
from paramserver.errors import NotReady
from tests.harness.images import touch


@pytest.fixture
def pillow() -> Any:
    return pytest.importorskip("PIL.Image", reason="Pillow is not installed")


@pytest.fixture
def photos(tmp_path: Path) -> Path:
    return tmp_path / "photos"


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


def test_duplicate_split_directories_are_rejected(photos: Path) -> None:
    touch(photos, "train/cat/1.png", "val/cat/1.png", "validation/cat/1.png")
    assert load_error(photos).endswith("are the same split: keep one (val, validation)")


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
        'reading images requires Pillow: pip install ".[images]" in your clone of paramserver'
    )


def test_images_load_as_labeled_pixels(pillow: Any, photos: Path) -> None:
    write_images(pillow, photos, "cat", "dog")
    data = load(photos, test=0.0)
    assert (data.name, data.shape, data.class_names) == ("photos", (4, 6), ("cat", "dog"))
    assert data.train.features().dtype == np.uint8
    assert data.train.features()[:, 0].tolist() == [0, 1, 2, 3, 4] * 2
    np.testing.assert_array_equal(data.train.features()[:, -1], 50 * (data.train.labels() + 1))
    assert data.fingerprint() == load(photos, test=0.0).fingerprint()
    write_images(pillow, photos, "bird", color=True)
    assert load(photos).shape == (3, 4, 6)


def test_held_out_split_uses_training_channels_and_classes(pillow: Any, photos: Path) -> None:
    write_images(pillow, photos / "train", "cat", "dog", color=True)
    write_images(pillow, photos / "test", "dog", count=2)
    data = load(photos)
    assert (len(data.train.features()), len(data.test.features()), data.test.labels().tolist()) == (
        10,
        2,
        [1, 1],
    )
    assert data.test.features().shape[1] == 3 * 4 * 6
    write_images(pillow, photos / "test", "cow")
    assert "directory name 'cow' is not one of the 2 classes (cat, dog)" in load_error(photos)


def minibatch(data: Dataset) -> np.ndarray:
    x, y = data.buffers(len(data.train))
    data.batch(np.arange(len(x)), x, y)
    return x


def test_channels_are_normalized_by_the_training_images(pillow: Any, photos: Path) -> None:
    write_images(pillow, photos / "train", "cat", "dog", color=True)
    save(pillow, photos / "train/dog/red.png", np.full((4, 6, 3), (255, 0, 9), np.uint8))
    write_images(pillow, photos / "test", "dog", "cat")
    data = load(photos)
    x = minibatch(data).reshape(11, 3, -1)
    np.testing.assert_allclose(x.mean(axis=(0, 2)), 0, atol=1e-5)
    np.testing.assert_allclose(x.std(axis=(0, 2)), 1, atol=1e-5)
    assert data.manifest.feature_range == (x.min(), x.max())
    plain = load(photos, standardize=False)
    np.testing.assert_allclose(minibatch(plain), plain.train.features() / 255, rtol=1e-6)


def test_mixed_sizes_are_resized(pillow: Any, photos: Path) -> None:
    write_images(pillow, photos, "cat", "dog")
    save(pillow, photos / "dog" / "wide.png", np.zeros((4, 9), np.uint8))
    assert load(photos).shape == (4, 6)
    assert load(photos, image_size=[2, 3]).shape == (2, 3)
    assert load(photos, image_size=8).shape == (8, 8)
    for number, name in enumerate("ab"):
        save(pillow, photos / "large" / name / "1.jpg", np.full((300, 1200), number * 9, np.uint8))
    assert load(photos / "large").shape == (32, 128)


def test_pipeline_steps_run_in_order(pillow: Any, photos: Path) -> None:
    pixels = np.arange(24, dtype=np.uint8).reshape(4, 6)
    for name in "ab":
        save(pillow, photos / name / "1.png", pixels)

    def result(*steps: Step) -> np.ndarray:
        data = load(photos, pipeline=[*steps, Step("normalize", mean=0, std=1 / 255)])
        again = load_dataset(DataConfig(path=photos, test=0.0), Pretrained(data.schema))
        assert again.schema == data.schema
        return minibatch(data)[0].reshape(data.shape).round()

    crop = Step("crop", size=[2, 3], corner=[1, 0])
    np.testing.assert_array_equal(result(crop, Step("flip")), pixels[1:3, 2::-1])
    np.testing.assert_array_equal(result(Step("flip"), crop), pixels[1:3, :2:-1])
    np.testing.assert_array_equal(result(Step("crop", size=2)), pixels[1:3, 2:4])
    np.testing.assert_array_equal(result(Step("resize", size=4, mode="crop")), pixels[:, 1:5])
    padded = result(Step("decode_image", channels=3), Step("resize", size=6, mode="pad"))
    np.testing.assert_array_equal(padded, [pixels[[0, 0, 1, 2, 3, 3]]] * 3)
    assert "too small to crop [5, 5]" in load_error(photos, pipeline=[Step("crop", size=5)])
    assert "[0] (log): does not apply to a directory" in load_error(photos, pipeline=[Step("log")])
    assert "must be the last step" in load_error(photos, pipeline=[Step("normalize"), crop])


@pytest.mark.parametrize("levels", [(255,), (0,), (0, 255)])
def test_transparent_images_stand_out_from_their_background(
    pillow: Any, photos: Path, levels: tuple[int, ...]
) -> None:
    for level in levels:
        for column, name in enumerate("ab"):
            pixels = np.full((4, 4, 4), level, np.uint8)
            pixels[:, :, 3] = 255 * (np.arange(4) == column)
            save(pillow, photos / name / f"{level}.png", pixels)
    assert np.ptp(load(photos, test=0.0).train.features(), axis=1).min() >= 127


@pytest.mark.parametrize(
    ("dtype", "unit", "suffix"),
    [
        ("u2", 1, "png"),
        ("u2", 1, "pgm"),
        (">u2", 1, "tif"),
        ("i4", 1e5, "tif"),
        ("f4", 1e-6, "tif"),
    ],
)
def test_deep_images_keep_small_differences(
    pillow: Any, photos: Path, dtype: str, unit: float, suffix: str
) -> None:
    values = np.arange(48).reshape(2, 4, 6)
    for name, pixels in zip("ab", values, strict=True):
        save(pillow, photos / name / f"1.{suffix}", (pixels * unit).astype(dtype))
    expected = (values - values.mean()) / values.std()
    np.testing.assert_allclose(minibatch(load(photos)), expected.reshape(2, -1), atol=1e-5)


def test_16_bit_color_keeps_its_low_bytes(pillow: Any, photos: Path) -> None:
    pixels = (np.arange(18).reshape(2, 3, 3) * 77).astype(">u2")
    content = png(3, 2, 16, 2, zlib.compress(b"".join(b"\0" + row.tobytes() for row in pixels)))
    np.testing.assert_allclose(decode_image(content) * 257, pixels, rtol=1e-6)


@pytest.mark.parametrize("mode", ["1", "L", "LA", "P", "RGB", "RGBA", "CMYK", "I;16"])
def test_modes_can_be_mixed(pillow: Any, photos: Path, mode: str) -> None:
    write_images(pillow, photos, "cat", color=True)
    (photos / "dog").mkdir()
    white = pillow.new("L", (6, 4), 255).convert(mode)
    (pillow.new(mode, (6, 4), 65535) if mode == "I;16" else white).save(photos / "dog/1.tif")
    np.testing.assert_allclose(minibatch(load(photos, standardize=False))[-1], 1, rtol=1e-6)


def test_all_bad_files_are_listed_or_skipped(
    pillow: Any, photos: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("nodes.builtin.data.images.format.MAX_BATCH_ROWS", 2)
    write_images(pillow, photos / "train", "cat", "dog")
    write_images(pillow, photos / "test", "cat")
    touch(photos, "train/cat/0a.png", "train/cat/0b.png", "test/cat/a.png")
    save(pillow, photos / "train/dog/nan.tif", np.full((4, 6), np.nan, np.float32))
    (photos / "train/dog/x.png").symlink_to("gone")
    listed = (
        "(train/cat/0a.png, train/cat/0b.png, test/cat/a.png: empty; train/dog/nan.tif: has pixels "
        "that are NaN or infinite; train/dog/x.png: no such file)"
    )
    assert load_error(photos).startswith(f"photos: 5 of 20 files cannot be used {listed}")
    data = load(photos, on_error="skip")
    assert f"skipped 5 of 20 files {listed}" in capsys.readouterr().err
    assert (len(data.train), len(data.test)) == (10, 5)
    np.testing.assert_array_equal(data.train.features()[:, -1], 50 * (data.train.labels() + 1))


def test_blank_images_are_refused(pillow: Any, photos: Path) -> None:
    for name in "ab":
        save(pillow, photos / name / "1.png", np.full((4, 4), 200, np.uint8))
    assert "all images are blank and alike" in load_error(photos)


def test_exif_rotation_and_transparency(pillow: Any, photos: Path) -> None:
    pixels = np.arange(24, dtype=np.uint8).reshape(4, 6)
    exif = pillow.Exif()
    exif[0x0112] = 6  # EXIF orientation: rotate 90° clockwise
    save(pillow, photos / "a" / "turned.png", pixels, exif=exif)
    clear = np.zeros((6, 4, 2), np.uint8)
    clear[:, 2:, 1] = 255
    save(pillow, photos / "b" / "clear.png", clear)
    first, second = load(photos, test=0.0).train.features().reshape(2, 6, 4)
    np.testing.assert_array_equal(first, np.rot90(pixels, -1))
    np.testing.assert_array_equal(second, np.repeat([[255, 255, 0, 0]], 6, axis=0))


def png(width: int, height: int, bits: int = 8, color: int = 0, pixels: bytes = b"") -> bytes:
    """Return a PNG file with a valid header, by default without pixel data."""
    parts = (
        (b"IHDR", struct.pack(">2I5B", width, height, bits, color, 0, 0, 0)),
        (b"IDAT", pixels),
    )
    chunks = (
        struct.pack(">I", len(data)) + name + data + struct.pack(">I", zlib.crc32(name + data))
        for name, data in parts
    )
    return b"\x89PNG\r\n\x1a\n" + b"".join(chunks)


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"", "empty"),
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
    assert f"(dog/5.png: {message}" in load_error(photos)


def read_inputs(path: Path, schema: Schema, *, labeled: bool = False, **keys: Any) -> list[Any]:
    options = InputOptions(DataConfig(source="digits", **keys), labeled=labeled)
    with open_inputs(path, schema, options) as inputs:
        return [(x, y) for x, y, *_ in inputs.batches]


def test_prediction_images_match_the_training_format(pillow: Any, photos: Path) -> None:
    write_images(pillow, photos, "cat", "dog", color=True)
    data = load(photos, test=0.0, pipeline=[Step("flip"), Step("crop", size=[4, 5], corner=[0, 1])])
    ((one, _),) = read_inputs(photos / "cat" / "3.png", data.schema)
    np.testing.assert_array_equal(one, minibatch(data)[3:4])
    ((x, y),) = read_inputs(photos, data.schema, labeled=True)
    assert (x.shape, y.tolist()) == ((10, 60), [0] * 5 + [1] * 5)
    small = Schema("classification", (2, 3), 2, ("cat", "dog"), Transform(scale=1 / 16))
    ((x, _),) = read_inputs(photos, small)
    assert x.shape == (10, 6)
    assert x[-1, -1] == pytest.approx(100 / 255)
    with pytest.raises(DataError, match="has no labels"):
        read_inputs(photos / "cat" / "3.png", data.schema, labeled=True)
    with pytest.raises(DataError, match="not trained on images"):
        read_inputs(photos, Schema("classification", (4,), 2))


def test_evaluation_streams_and_may_skip(
    pillow: Any, photos: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_images(pillow, photos, "cat", "dog")
    schema = load(photos).schema
    monkeypatch.setattr("nodes.builtin.data.images.format.MAX_BATCH_ROWS", 4)
    touch(photos, "cat/0a.png", "cat/clip.mp4")
    batches = read_inputs(photos, schema, labeled=True, on_error="skip")
    assert [y.tolist() for _, y in batches] == [[0, 0, 0], [0, 0, 1, 1], [1, 1, 1]]
    with pytest.raises(DataError, match="1 of 11 files cannot be used .* move them$"):
        read_inputs(photos, schema, on_error="skip")
