"""Images in folders by class: photos/cat/1.jpg, photos/dog/1.jpg."""

from __future__ import annotations

import re
import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Literal

import numpy as np
import numpy.typing as npt

from nodes.data.assemble import Examples, assemble, split
from nodes.data.config import DataConfig
from nodes.data.dataset import PIXEL, Dataset
from nodes.data.label_encoding import LabelEncoder, key_of, number_classes
from nodes.data.readers.extras import need
from nodes.data.readers.npz import MAX_LISTED, PARTS, TEST, TRAIN, VALIDATION
from nodes.data.schema import Schema
from nodes.errors import DataError
from paramserver.base.files import open_file
from paramserver.base.wording import echo, pluralize

FORMATS = ("JPEG", "PNG", "BMP", "GIF", "TIFF", "WEBP", "PPM")
"""What Pillow may read. Others start programs of the system, such as Ghostscript for EPS."""
_SUFFIX = re.compile(r"\.(jpe|jpe?g|jfif|png|bmp|gif|tiff?|webp|p[bgp]m)", re.IGNORECASE)
GREYSCALE = ("1", "L", "LA", "La", "I;16", "I;16B", "I;16L", "I;16N")
"""Pillow's names of the modes without colours."""
MAX_PIXELS = 1 << 27
"""Of one image: more than nearly all cameras have, and few enough to unpack."""
LARGEST = 4 << 30
"""Bytes that all images of a folder may take."""

Mode = Literal["L", "RGB"]
Size = tuple[int, int]
"""Height and width."""


def load_images(config: DataConfig) -> Dataset:
    """Read the folders of ``data.path``, one a class.

    If they are called train, test and val, these have the folders of the classes. Images become
    [height, width] if all to train on are greyscale, else [3, height, width]. Raises DataError, one
    line that names the file, if one is broken, or of another size and there is no ``data.image_size``.
    """
    assert config.path is not None
    folders = find_parts(config.path)
    for part, path in ((TEST, config.test_path), (VALIDATION, config.validation_path)):
        if path is not None:
            folders[part] = find_parts(path).get(part, path)
    found = {part: images_by_class(folder) for part, folder in folders.items()}
    classes = {name: key_of(name) for name, _ in found[TRAIN]}
    if len(classes) < 2:
        raise DataError(
            f"{folders[TRAIN]}: images of one class only, {next(iter(classes))!r}: each class has a "
            "folder of its own"
        )
    codes = number_classes(list(classes.values()), str(folders[TRAIN]), config.classes)
    size: Size | None = config.image_size
    mode: Mode | None = None
    rows = {}
    for part in sorted(found):  # the training rows first
        files = [file for _, file in found[part]]
        x = read_images(files, size, mode, resize=config.image_size is not None)
        rows[part] = Examples(x.reshape(len(x), -1), class_numbers(found[part], codes))
        if part == TRAIN:
            shape = x.shape[1:]
            size, mode = shape[-2:], "L" if len(shape) == 2 else "RGB"
    train = rows[TRAIN]
    if TEST not in rows:
        train, rows[TEST] = split(train, "classification", config.test, seed=config.split_seed)
    return assemble(
        config.path.name,
        "classification",
        train,
        rows[TEST],
        outputs=len(codes.names),
        shape=shape,
        pixels=True,
        standardize=config.standardize,
        split_seed=config.split_seed,
        class_names=codes.names,
        validation=rows.get(VALIDATION, config.validation),
    )


def find_parts(folder: Path) -> dict[str, Path]:
    """Return the folders of training, test and validation images; the folder itself has the first."""
    try:
        inside = [one for one in folder.iterdir() if one.is_dir() and not _hidden(one.name)]
    except FileNotFoundError:
        raise DataError(f"{folder}: no such folder") from None
    except NotADirectoryError:
        raise DataError(
            f"{folder}: is no folder of images: give data.source to say what it is"
        ) from None
    except OSError as error:
        raise DataError(f"{folder}: cannot be read: {error.strerror}") from None
    parts = {PARTS.get(one.name.lower(), one.name): one for one in inside}
    if TRAIN not in parts or not set(parts) <= set(PARTS.values()):
        return {TRAIN: folder}
    if len(parts) < len(inside):
        names = ", ".join(sorted(one.name for one in inside))
        raise DataError(f"{folder}: two of its folders mean the same part of the data: {names}")
    return parts


def images_by_class(folder: Path) -> list[tuple[str, Path]]:
    """Return each image with its class: the name of the folder in ``folder`` that has it.

    Raises:
        DataError: there is none.
    """
    files = find_files(folder)
    found = [
        (file.relative_to(folder).parts[0], file)
        for file in files
        if file.parent != folder and _SUFFIX.fullmatch(file.suffix)
    ]
    if not found:
        raise DataError(
            f"{folder}: no folders of images in it: each class has its own, as in "
            f"{folder.name}/cat/1.jpg"
        )
    if others := sorted(set(files) - {file for _, file in found}):
        names = ", ".join(str(file.relative_to(folder)) for file in others[:MAX_LISTED])
        echo(
            f"{folder}: {pluralize(len(others), 'file')} passed over, outside the classes' folders or no "
            f"images by name: {names}{', …' if len(others) > MAX_LISTED else ''}"
        )
    return found


def find_files(folder: Path) -> list[Path]:
    """Return all files below a folder in the order of their names, but for those that systems hide."""
    return [
        file
        for file in sorted(folder.rglob("*"))
        if not any(_hidden(part) for part in file.relative_to(folder).parts) and file.is_file()
    ]


def _hidden(name: str) -> bool:
    return name.startswith((".", "__MACOSX"))


def list_images(path: Path) -> list[Path]:
    """Return the images that a path names: one, or all below a folder; else none."""
    files = find_files(path) if path.is_dir() else [path]
    return [file for file in files if _SUFFIX.fullmatch(file.suffix)]


def read_as_trained(files: Sequence[Path], schema: Schema) -> npt.NDArray[Any]:
    """Read images [images, features] in the size and with the colours that a model takes.

    Raises:
        DataError: one is broken, or the model was not trained on images of 8 bits.
    """
    *channels, height, width = (0, *schema.shape)[-3:]
    scale = schema.transform.scale
    if (
        schema.columns
        or len(schema.shape) not in (2, 3)
        or channels[0] not in (0, 1, 3)
        or scale == 1.0
    ):
        raise DataError(
            f"{files[0]}: the model was not trained on images like this: give it what it was trained on"
        )
    mode: Mode = "RGB" if channels[0] == 3 else "L"
    x = read_images(files, (height, width), mode, resize=True).reshape(len(files), -1)
    if scale != PIXEL:  # its pixels did not go to 255
        return x * (PIXEL / scale)
    return x


def class_numbers(images: Sequence[tuple[str, Path]], codes: LabelEncoder) -> npt.NDArray[np.int32]:
    """Return the class of each image by its number.

    Raises:
        DataError: a folder is none of the classes.
    """
    numbers = {name: codes.find(key_of(name)) for name, _ in images}
    for name, file in images:
        if numbers[name] is None:
            raise DataError(
                f"{file}: its folder {name!r} is none of the {len(codes.names)} classes "
                f"({codes.listed})"
            )
    return np.array([numbers[name] for name, _ in images], np.int32)


def read_images(
    files: Sequence[Path], size: Size | None, mode: Mode | None, *, resize: bool
) -> npt.NDArray[np.uint8]:
    """Read images as [images, height, width], or if they have colours [images, 3, height, width].

    They are turned as their camera says, and lie on white where they are transparent. ``size`` is the
    first one's, and ``mode`` RGB if any has colours, unless given. Raises DataError, one line that
    names the file, if one is broken, or is not ``size`` and not to be resized.
    """
    found: list[npt.NDArray[np.uint8]] = []
    for file in files:
        image = _read(file, size if resize else None, mode)
        height, width = size = size or image.shape[:2]
        if image.shape[:2] != size:
            raise DataError(
                f"{file}: is {image.shape[0]} pixels high and {image.shape[1]} wide, others are "
                f"{height} and {width}: set data.image_size, such as [{height}, {width}], to resize all"
            )
        if len(files) * image.nbytes > LARGEST:
            raise DataError(
                f"{pluralize(len(files), 'image')} of {height} by {width} pixels take over "
                f"{LARGEST >> 30} GiB: set data.image_size to make them smaller"
            )
        found.append(image)
    colours = any(image.ndim == 3 for image in found)
    x = np.empty((len(found), *((3,) if colours else ()), *found[0].shape[:2]), np.uint8)
    for row, image in enumerate(found):
        x[row] = np.moveaxis(image, -1, 0) if image.ndim == 3 else image
    return x


def _read(file: Path, size: Size | None, mode: Mode | None) -> npt.NDArray[np.uint8]:
    """Read one image as [height, width] or [height, width, 3], resized to ``size`` if it is given."""
    pillow: Any = need("PIL.Image", "images", "images")
    operations: Any = need("PIL.ImageOps", "images", "images")
    try:
        with open_file(file) as raw, warnings.catch_warnings():
            warnings.filterwarnings("ignore", module="PIL")  # its own words on what it makes good
            with pillow.open(raw, formats=FORMATS) as image:
                if image.width * image.height > MAX_PIXELS:
                    raise DataError(
                        f"{file}: {image.width:,} by {image.height:,} pixels are more than "
                        f"{MAX_PIXELS:,}: make it smaller"
                    )
                if size is not None:
                    image.draft(None, (max(size), max(size)))  # a large JPEG is read in part
                image = _plain(pillow, operations.exif_transpose(image), mode)
                if size is not None:
                    image = image.resize(size[::-1], pillow.Resampling.BILINEAR)
                return np.asarray(image)
    except DataError:
        raise
    except pillow.UnidentifiedImageError:
        raise DataError(f"{file}: is no image, or too damaged to tell") from None
    except Exception as error:  # Pillow's parsers raise whatever they meet in a damaged file
        why = (isinstance(error, OSError) and error.strerror) or str(error) or type(error).__name__
        raise DataError(f"{file}: cannot be read: {' '.join(why.split())}") from None


def _plain(pillow: Any, image: Any, mode: Mode | None) -> Any:
    """Return an image as 8-bit greyscale or RGB: as ``mode`` says, or as it is."""
    if image.mode in ("I", "F"):
        raise ValueError("it has 32 bits a pixel: save it with 8 or 16")
    if mode is None:
        mode = "L" if image.mode in GREYSCALE else "RGB"
    if image.mode.startswith("I;16"):  # Pillow would cut off what is over 255
        image = pillow.fromarray((np.asarray(image) >> 8).astype(np.uint8))
    if image.has_transparency_data:
        image = pillow.alpha_composite(
            pillow.new("RGBA", image.size, "white"), image.convert("RGBA")
        )
    return image.convert(mode)
