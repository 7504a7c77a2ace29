"""Decodes evenly spaced frames of a video with PyAV."""

from __future__ import annotations

from collections.abc import Iterator
from typing import IO, Any

import numpy as np

from nodes.builtin.data.images.decoding import (
    MediaFile,
    Pixels,
    UnreadableError,
    check_pixel_count,
    open_encoded,
)
from paramserver.base import import_optional

CONTAINERS = "mov,matroska,avi,mpeg,mpegts,mpegvideo,ogg,asf,flv,gif"
"""The demuxers that FFmpeg may use. Others, such as playlists, open further files or URLs."""


def decode_video(source: MediaFile, frames: int) -> Iterator[Pixels]:
    """Yield the middle frame of each of ``frames`` equal parts of a video, upright, as RGB.

    A video with fewer than ``frames`` frames yields some frames more than once. One frame is in memory
    at a time.

    Raises:
        UnreadableError: The video is missing, corrupt or too large, or has no frames.
        NotReady: PyAV is not installed.
    """
    av = import_optional("av", "reading videos", "video")
    with open_encoded(source) as file:
        # Headers often lack the number of frames. Counting packets needs no decoding.
        with _open(av, file) as container:
            packets = container.demux(video=0)
            count = sum(packet.size > 0 and not packet.is_discard for packet in packets)
        wanted = [(2 * part + 1) * count // (2 * frames) for part in reversed(range(frames))]
        last = None
        with _open(av, file) as container:
            for index, last in enumerate(container.decode(video=0)):
                while wanted and wanted[-1] == index:
                    wanted.pop()
                    yield _upright(last)
                if not wanted:
                    return
        if last is None:
            raise UnreadableError("has no frames")
        for _ in wanted:  # some packets hold no frame
            yield _upright(last)


def _open(av: Any, file: IO[bytes]) -> Any:
    file.seek(0)
    container = av.open(file, "r", container_options={"format_whitelist": CONTAINERS})
    if not container.streams.video:
        container.close()
        raise UnreadableError("has no video stream")
    return container


def _upright(frame: Any) -> Pixels:
    """Return a frame's pixels, turned as a player would: phones store portrait videos sideways."""
    check_pixel_count(frame.width, frame.height)
    return np.rot90(np.asarray(frame.to_ndarray(format="rgb24")), round(frame.rotation / 90))
