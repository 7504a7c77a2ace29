"""Decodes one image with Pillow, whatever its format, mode, bit depth and orientation.

Pixel values are on the scale of 8-bit images, 0 to 255: 16-bit values are divided by 257, and
floating-point values are multiplied by 255. Both keep their precision as float32.
"""

from __future__ import annotations

import contextlib
import io
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any

import numpy as np
import numpy.typing as npt

from paramserver.base import import_optional, open_file

FORMATS = ("JPEG", "PNG", "BMP", "GIF", "TIFF", "WEBP", "AVIF", "PPM")
"""The formats that Pillow may open. Some others run external programs, such as Ghostscript for EPS."""
MAX_PIXELS = 1 << 27
"""The pixel limit per image: above nearly all cameras, but small enough to decode safely."""
LUMA = (0.299, 0.587, 0.114)
"""The weights of red, green and blue in a gray level (ITU-R BT.601), as in Pillow."""

MediaFile = str | bytes
"""A file's path, or its content."""
Pixels = npt.NDArray[Any]
"""uint8 or float32 [height, width, channels]: gray, gray and alpha, RGB, or RGB and alpha."""

_DEEP_COLOR = re.compile(r"(RGB[AX]?;16)([BLN])")


class UnreadableError(Exception):
    """An image or video cannot be used. The message is the reason, without the file's name."""


def pillow() -> Any:
    """Return the module `PIL.Image`, or raise `NotReady` if Pillow is not installed."""
    return import_optional("PIL.Image", "reading images", "images")


@contextlib.contextmanager
def open_encoded(source: MediaFile) -> Iterator[IO[bytes]]:
    """Open a file or its content, and turn any error while decoding it into `UnreadableError`."""
    try:
        with io.BytesIO(source) if isinstance(source, bytes) else open_file(Path(source)) as file:
            if not file.read(1):
                raise UnreadableError("empty")
            file.seek(0)
            yield file
    except UnreadableError, MemoryError:
        raise
    except FileNotFoundError:
        raise UnreadableError("no such file") from None
    except Exception as error:  # decoders raise arbitrary exception types on corrupt files
        reason = getattr(error, "strerror", None) or str(error) or repr(error)
        raise UnreadableError(f"cannot be read: {' '.join(reason.split())}") from None


def check_pixel_count(width: int, height: int) -> None:
    """Raise `UnreadableError` if an image of this size is too large to decode."""
    if width * height > MAX_PIXELS:
        raise UnreadableError(f"{width}x{height} exceeds the limit of {MAX_PIXELS:,} pixels")


def decode_image(source: MediaFile, min_side: int | None = None) -> Pixels:
    """Decode an image, or an animation's first frame, and turn it upright by its EXIF orientation.

    Args:
        source: The file or its content.
        min_side: Allows decoding a JPEG at a reduced scale, which is several times faster, as long
            as both sides keep this many pixels.

    Raises:
        UnreadableError: The image is missing, corrupt or too large, or has non-finite values.
        NotReady: Pillow is not installed.
    """
    library = pillow()
    with open_encoded(source) as file:
        image = _open(library, file)
        if min_side is not None:
            image.draft(None, (min_side, min_side))
        if any(_DEEP_COLOR.fullmatch(_raw_mode(tile)) for tile in image.tile):
            high = _pixels(image).astype(np.float32)
            return np.asarray((high * 256 + _pixels(_with_low_bytes(_open(library, file)))) / 257)
        return _pixels(image)


def _open(library: Any, file: IO[bytes]) -> Any:
    try:
        image = library.open(file, formats=[name for name in FORMATS if name in library.OPEN])
    except library.UnidentifiedImageError:
        raise UnreadableError("corrupt, or not a supported image format") from None
    check_pixel_count(*image.size)
    return image


def _raw_mode(tile: Any) -> str:
    """Return how Pillow will unpack a tile's bytes, such as "RGB;16B"."""
    return str(tile.args[0] if isinstance(tile.args, tuple) and tile.args else tile.args)


def _with_low_bytes(image: Any) -> Any:
    """Make a 16-bit color image decode to its low bytes, by swapping its declared byte order.

    Pillow has no mode for such images, and keeps only the high bytes.
    """
    tiles = []
    for tile in image.tile:
        mode = _raw_mode(tile)
        is_little = mode[-1] == "L" or (mode[-1] == "N" and sys.byteorder == "little")
        mode = mode[:-1] + ("B" if is_little else "L")
        arguments = (mode, *tile.args[1:]) if isinstance(tile.args, tuple) else mode
        tiles.append(tile._replace(args=arguments))
    image.tile = tiles
    return image


def _pixels(image: Any) -> Pixels:
    import_optional("PIL.ImageOps", "reading images", "images").exif_transpose(image, in_place=True)
    if image.mode == "F" or image.mode.startswith("I"):
        values: Pixels = np.asarray(image).astype(np.float32)[:, :, None]
        values = values * 255 if image.mode == "F" else values / 257
        if not np.isfinite(values).all():
            raise UnreadableError("has pixels that are NaN or infinite")
        return values
    mode = "L" if image.mode in ("1", "L", "LA", "La") else "RGB"
    if image.has_transparency_data:
        mode += "A"
    return np.atleast_3d(np.asarray(image if image.mode == mode else image.convert(mode)))


def flatten_alpha(pixels: Pixels, background: int) -> Pixels:
    """Composite an image onto a gray level; an image without alpha is returned as it is."""
    if pixels.shape[2] in (1, 3):
        return pixels
    colors = pixels[:, :, :-1]
    alpha = pixels[:, :, -1:]
    if pixels.dtype != np.uint8:
        return np.asarray(background + (colors - background) * (alpha / 255))
    wide = alpha.astype(np.uint16)
    return np.asarray((colors * wide + background * (255 - wide) + 127) // 255, np.uint8)


def with_channels(pixels: Pixels, channels: int) -> Pixels:
    """Convert an image without alpha to 1 channel (grayscale) or 3 (RGB)."""
    if pixels.shape[2] == channels:
        return pixels
    if channels == 3:
        return np.repeat(pixels, 3, axis=2)
    gray = (pixels * np.array(LUMA, np.float32)).sum(axis=2, keepdims=True)
    return np.asarray(np.rint(gray).astype(np.uint8) if pixels.dtype == np.uint8 else gray)


def resize(pixels: Pixels, height: int, width: int) -> Pixels:
    """Resize an image without alpha, with antialiased bilinear interpolation."""
    if pixels.shape[:2] == (height, width):
        return pixels
    library = pillow()
    is_rgb = pixels.dtype == np.uint8 and pixels.shape[2] == 3
    planes = [pixels] if is_rgb else np.moveaxis(pixels, 2, 0)
    size = (width, height)
    method = library.Resampling.BILINEAR
    return np.dstack([np.asarray(library.fromarray(p).resize(size, method)) for p in planes])
