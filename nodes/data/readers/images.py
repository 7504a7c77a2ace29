"""Reads image directories with one subdirectory per class: photos/cat/1.jpg, photos/dog/1.jpg."""

from __future__ import annotations

import re
import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Literal

import numpy as np
import numpy.typing as npt

from nodes.data.assemble import Examples, assemble
from nodes.data.config import DataConfig
from nodes.data.dataset import PIXEL_SCALE, Dataset
from nodes.data.error_messages import join_first
from nodes.data.label_encoding import LabelEncoder, fit_label_encoder, label_key
from nodes.data.readers.extras import import_optional
from nodes.data.readers.npz import SPLIT_NAMES, TEST, TRAIN, VALIDATION
from nodes.data.schema import Schema
from nodes.errors import DataError
from paramserver.base.files import open_file
from paramserver.base.wording import echo, pluralize

FORMATS = ("JPEG", "PNG", "BMP", "GIF", "TIFF", "WEBP", "PPM")
"""The formats that Pillow may open. Some others run external programs, such as Ghostscript for EPS."""
_SUFFIX = re.compile(r"\.(jpe|jpe?g|jfif|png|bmp|gif|tiff?|webp|p[bgp]m)", re.IGNORECASE)
GRAYSCALE_MODES = ("1", "L", "LA", "La", "I;16", "I;16B", "I;16L", "I;16N")
"""Pillow's grayscale image modes."""
MAX_PIXELS = 1 << 27
"""The pixel limit per image: above nearly all cameras, but small enough to decode safely."""
MAX_TOTAL_BYTES = 4 << 30
"""The limit on the total decoded size of a directory's images."""

Mode = Literal["L", "RGB"]
Size = tuple[int, int]
"""An image's (height, width) in pixels."""


def load_images(config: DataConfig) -> Dataset:
    """Load the image directory `data.path`, with one subdirectory per class.

    The class directories may instead be inside train/, test/ and val/. Examples are [height, width]
    if all training images are grayscale, otherwise [3, height, width].

    Raises:
        DataError: An image is corrupt, sizes differ and `data.image_size` is not set, or there are
            fewer than two classes.
    """
    assert config.path is not None
    directories = find_splits(config.path)
    for subset, path in ((TEST, config.test_path), (VALIDATION, config.validation_path)):
        if path is not None:
            directories[subset] = find_splits(path).get(subset, path)
    images = {subset: images_by_class(directory) for subset, directory in directories.items()}
    classes = {name: label_key(name) for name, _ in images[TRAIN]}
    if len(classes) < 2:
        raise DataError(
            f"{directories[TRAIN]}: found only one class, {next(iter(classes))!r}: put each class "
            "in its own subdirectory"
        )
    encoder = fit_label_encoder(list(classes.values()), str(directories[TRAIN]), config.classes)
    size: Size | None = config.image_size
    mode: Mode | None = None
    rows = {}
    for subset in sorted(images):  # TRAIN sorts first and determines size and mode
        files = [file for _, file in images[subset]]
        x = read_images(files, size, mode, resize=config.image_size is not None)
        rows[subset] = Examples(x.reshape(len(x), -1), encode_labels(images[subset], encoder))
        if subset == TRAIN:
            shape = x.shape[1:]
            size, mode = shape[-2:], "L" if len(shape) == 2 else "RGB"
    splits, names = (rows[TRAIN], rows.get(TEST), rows.get(VALIDATION)), encoder.names
    name, outputs = config.path.name, len(names)
    return assemble(
        name, config, *splits, outputs=outputs, shape=shape, pixels=True, class_names=names
    )


def find_splits(directory: Path) -> dict[str, Path]:
    """Return each split's directory; without train/ in it, ``directory`` is the training split."""
    try:
        subdirs = [p for p in directory.iterdir() if p.is_dir() and not _is_hidden(p.name)]
    except FileNotFoundError:
        raise DataError(f"{directory}: no such directory") from None
    except NotADirectoryError:
        raise DataError(f"{directory}: not a directory: set data.source to its format") from None
    except OSError as error:
        raise DataError(f"{directory}: cannot be read: {error.strerror}") from None
    splits = {SPLIT_NAMES.get(entry.name.lower(), entry.name): entry for entry in subdirs}
    if TRAIN not in splits or not set(splits) <= set(SPLIT_NAMES.values()):
        return {TRAIN: directory}
    if len(splits) < len(subdirs):
        names = ", ".join(sorted(entry.name for entry in subdirs))
        raise DataError(f"{directory}: two subdirectories are the same split: keep one ({names})")
    return splits


def images_by_class(directory: Path) -> list[tuple[str, Path]]:
    """Return (class name, path) for each image; the class is its top-level subdirectory.

    Raises:
        DataError: No subdirectory contains an image.
    """
    files = find_files(directory)
    images = [
        (file.relative_to(directory).parts[0], file)
        for file in files
        if file.parent != directory and _SUFFIX.fullmatch(file.suffix)
    ]
    if not images:
        raise DataError(
            f"{directory}: no class subdirectories with images: put each class in its own "
            f"subdirectory, such as {directory.name}/cat/1.jpg"
        )
    if skipped := sorted(set(files) - {file for _, file in images}):
        names = join_first([str(file.relative_to(directory)) for file in skipped])
        echo(
            f"{directory}: skipped {pluralize(len(skipped), 'file')} without an image suffix or "
            f"outside the class subdirectories: {names}"
        )
    return images


def find_files(directory: Path) -> list[Path]:
    """Return all non-hidden files under a directory, recursively, sorted by path."""
    return [
        file
        for file in sorted(directory.rglob("*"))
        if not any(map(_is_hidden, file.relative_to(directory).parts)) and file.is_file()
    ]


def _is_hidden(name: str) -> bool:
    return name.startswith((".", "__MACOSX"))


def list_images(path: Path) -> list[Path]:
    """Return the files with an image suffix under a directory, or ``path`` itself if it has one."""
    files = find_files(path) if path.is_dir() else [path]
    return [file for file in files if _SUFFIX.fullmatch(file.suffix)]


def read_images_for_model(files: Sequence[Path], schema: Schema) -> npt.NDArray[Any]:
    """Read images as [images, features], converted to a model's size, channels and pixel range.

    Raises:
        DataError: An image is corrupt, or the model was not trained on images.
    """
    *channels, height, width = (0, *schema.shape)[-3:]
    scale = schema.transform.scale
    is_image = len(schema.shape) in (2, 3) and channels[0] in (0, 1, 3)
    if schema.columns or not is_image or scale == 1.0:
        raise DataError(
            f"{files[0]}: the model was not trained on images: pass data in its training format"
        )
    mode: Mode = "RGB" if channels[0] == 3 else "L"
    x = read_images(files, (height, width), mode, resize=True).reshape(len(files), -1)
    if scale != PIXEL_SCALE:  # the training pixels had a maximum other than 255
        return x * (PIXEL_SCALE / scale)
    return x


def encode_labels(
    images: Sequence[tuple[str, Path]], encoder: LabelEncoder
) -> npt.NDArray[np.int32]:
    """Return the class index of each (class name, path) pair.

    Raises:
        DataError: A directory name is not a known class.
    """
    indices = {name: encoder.find(label_key(name)) for name, _ in images}
    for name, file in images:
        if indices[name] is None:
            raise DataError(
                f"{file}: directory name {name!r} is not one of the {len(encoder.names)} classes "
                f"({encoder.listed})"
            )
    return np.array([indices[name] for name, _ in images], np.int32)


def read_images(
    files: Sequence[Path], size: Size | None, mode: Mode | None, *, resize: bool
) -> npt.NDArray[np.uint8]:
    """Decode images, applying their EXIF orientation and compositing transparency onto white.

    Args:
        files: The image files.
        size: The required (height, width); by default that of the first image.
        mode: "L" (grayscale) or "RGB"; by default RGB if any image is in color.
        resize: Resize images of another size instead of rejecting them.

    Returns:
        uint8 [images, height, width] for grayscale, or [images, 3, height, width] for RGB.

    Raises:
        DataError: An image is corrupt or has the wrong size, or the images are too large in total.
    """
    images: list[npt.NDArray[np.uint8]] = []
    for file in files:
        image = _read(file, size if resize else None, mode)
        height, width = size = size or image.shape[:2]
        if image.shape[:2] != size:
            raise DataError(
                f"{file}: [height, width] is {list(image.shape[:2])}, but other images are "
                f"[{height}, {width}]: set data.image_size to resize all images"
            )
        if len(files) * image.nbytes > MAX_TOTAL_BYTES:
            raise DataError(
                f"{pluralize(len(files), 'image')} of {height}x{width} pixels exceed the "
                f"{MAX_TOTAL_BYTES >> 30} GiB memory limit: set data.image_size to downscale them"
            )
        images.append(image)
    has_color = any(image.ndim == 3 for image in images)
    x = np.empty((len(images), *((3,) if has_color else ()), *images[0].shape[:2]), np.uint8)
    for row, image in enumerate(images):
        x[row] = np.moveaxis(image, -1, 0) if image.ndim == 3 else image
    return x


def _read(file: Path, size: Size | None, mode: Mode | None) -> npt.NDArray[np.uint8]:
    """Decode one image as [height, width] or [height, width, 3], resized to ``size`` if given."""
    pillow: Any = import_optional("PIL.Image", "images", "images")
    operations: Any = import_optional("PIL.ImageOps", "images", "images")
    try:
        with open_file(file) as raw, warnings.catch_warnings():
            warnings.filterwarnings("ignore", module="PIL")  # about defects that it works around
            with pillow.open(raw, formats=FORMATS) as image:
                if image.width * image.height > MAX_PIXELS:
                    raise DataError(
                        f"{file}: {image.width}x{image.height} exceeds the limit of {MAX_PIXELS:,} "
                        "pixels: downscale the image"
                    )
                if size is not None:
                    image.draft(None, (max(size), max(size)))  # decode a JPEG at reduced scale
                image = _to_8_bit(pillow, operations.exif_transpose(image), mode)
                if size is not None:
                    image = image.resize(size[::-1], pillow.Resampling.BILINEAR)
                return np.asarray(image)
    except DataError:
        raise
    except pillow.UnidentifiedImageError:
        raise DataError(f"{file}: corrupt, or not a supported image format") from None
    except Exception as error:  # Pillow raises arbitrary exception types on corrupt files
        reason = (isinstance(error, OSError) and error.strerror) or str(error) or repr(error)
        raise DataError(f"{file}: cannot be read: {' '.join(reason.split())}") from None


def _to_8_bit(pillow: Any, image: Any, mode: Mode | None) -> Any:
    """Convert an image to 8-bit ``mode``; if that is None, to grayscale or RGB as the image is."""
    if image.mode in ("I", "F"):
        raise ValueError("32-bit images are not supported: save it as 8-bit or 16-bit")
    if mode is None:
        mode = "L" if image.mode in GRAYSCALE_MODES else "RGB"
    if image.mode.startswith("I;16"):  # Pillow's convert() would clip values above 255
        image = pillow.fromarray((np.asarray(image) >> 8).astype(np.uint8))
    if image.has_transparency_data:
        white = pillow.new("RGBA", image.size, "white")
        image = pillow.alpha_composite(white, image.convert("RGBA"))
    return image.convert(mode)
