"""Tells from a file's content whether its writer may have died before the end. All functions block."""

from __future__ import annotations

import codecs
import contextlib
import json
import math
import os
import pickletools
import re
import zipfile
from typing import BinaryIO

import numpy as np
import safetensors

from nodes.frameworks.project.logs import SAMPLE_BYTES, has_events
from paramserver.files import PARTIAL_PREFIX

MODEL_SUFFIXES = (".pt", ".pth", ".ckpt", ".npz", ".keras", ".npy", ".safetensors")
MAX_JSON_BYTES = 64 << 20
_TRAILERS = {
    b"\x89PNG": b"IEND\xaeB`\x82",
    b"\xff\xd8\xff": b"\xff\xd9",
    b"PAR1": b"PAR1",
    b"%PDF": b"%%EOF",
}
"""The last bytes of some formats, by their first ones."""
_EXPENDABLE = re.compile(
    r"\..*|(.*[._-])?tmp([._-].*|\d*)|tmp\w{8}|.*\.(temp|part|partial|lock|log|out|err|wandb)",
    re.IGNORECASE,
)


def is_expendable(path: str) -> bool:
    """Return True for the name of a temporary file, or of a log that is useful without its end."""
    if has_events(path) or f"/{PARTIAL_PREFIX}" in path:
        return True
    return _EXPENDABLE.fullmatch(os.path.basename(path)) is not None


def is_whole(path: str) -> bool | None:
    """Return whether a file has the end that its format requires, or None if that cannot be known."""
    # Each parser has errors of its own, and none of them proves anything.
    with contextlib.suppress(Exception), open(path, "rb") as file:
        return _check_end(path, file)
    return None


def _check_end(path: str, file: BinaryIO) -> bool | None:
    size = os.fstat(file.fileno()).st_size
    head = file.read(10)
    file.seek(0)
    if head.startswith(b"PK\x03\x04"):  # torch.save, np.savez and Keras
        return zipfile.is_zipfile(file)
    if head[7:] == b'\0{"':
        with contextlib.suppress(safetensors.SafetensorError), safetensors.safe_open(path, "np"):
            return True
        return False
    if head.startswith(np.lib.format.MAGIC_PREFIX + b"\1"):
        np.lib.format.read_magic(file)
        shape, _, dtype = np.lib.format.read_array_header_1_0(file)
        if not dtype.hasobject:
            return bool(size >= file.tell() + math.prod(shape) * dtype.itemsize)
        head = b"\x80"  # a pickle follows
    if head.startswith(b"\x80"):
        for _ in pickletools.genops(file):  # which executes nothing
            pass
        return file.tell() == size or None
    if head.lstrip().startswith((b"{", b"[")) and size <= MAX_JSON_BYTES:
        json.load(file)
        return True
    for magic, trailer in _TRAILERS.items():
        if head.startswith(magic):
            file.seek(max(len(magic), size - SAMPLE_BYTES))
            return file.read().rstrip().endswith(trailer) or None
    return None


def may_be_cut_off(path: str, *, is_rewritten: bool) -> bool:
    """Return True unless there is evidence that a file which a lost worker was writing is complete.

    Args:
        path: The file.
        is_rewritten: True if the worker is known to have written it from its start. Otherwise, text may
            be a log, which is complete after each line.
    """
    if is_expendable(path):
        return False
    if (verdict := is_whole(path)) is not None:
        return not verdict
    if path.endswith(MODEL_SUFFIXES):
        return True
    with open(path, "rb") as file:
        head = file.read(SAMPLE_BYTES)
        file.seek(max(0, file.seek(0, os.SEEK_END) - 1))
        last = file.read(1)
    if re.search("[\0\ufffd]", codecs.getincrementaldecoder("utf-8")("replace").decode(head)):
        return True  # not text
    is_note = not os.path.splitext(path)[1]  # such as "done" or "latest"
    return not is_note and (is_rewritten or last not in (b"", b"\n"))
