"""Recognizes images and videos by their names or their first bytes."""

import re

_IMAGE = re.compile(r".*\.(jpe|jpe?g|jfif|png|bmp|gif|tiff?|webp|avif|p[bfgnp]m)", re.I | re.S)
_VIDEO = re.compile(r".*\.(mp4|m4v|mov|avi|mkv|webm|mpe?g|ogv|wmv|flv)", re.I | re.S)
_IMAGE_START = re.compile(
    rb"\xff\xd8\xff|\x89PNG|GIF8[79]a|II\*\0|MM\0\*|BM.{4}\0{4}|RIFF.{4}WEBP|.{4}ftypavif|P[1-6]\s",
    re.S,
)
_VIDEO_START = re.compile(rb".{4}ftyp(?!avif|hei|mif|M4A)|\x1aE\xdf\xa3|RIFF.{4}AVI ", re.S)


def is_image(name: str) -> bool:
    """Return True if a file name has the suffix of an image."""
    return _IMAGE.fullmatch(name) is not None


def is_video(name: str) -> bool:
    """Return True if a file name has the suffix of a video."""
    return _VIDEO.fullmatch(name) is not None


def is_encoded_image(content: bytes) -> bool:
    """Return True if bytes begin as an image file does."""
    return _IMAGE_START.match(content) is not None


def is_encoded_video(content: bytes) -> bool:
    """Return True if bytes begin as an MP4, QuickTime, Matroska, WebM or AVI file does."""
    return _VIDEO_START.match(content) is not None
