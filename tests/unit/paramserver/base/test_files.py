"""Only regular files are opened."""

import os
import socket
from pathlib import Path

import pytest

from paramserver.base.files import open_file, pipe_with, regular_file_size


def test_a_regular_file_is_read_and_a_link_followed(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"text")
    (tmp_path / "link").symlink_to("file")
    for name in ("file", "link"):
        assert regular_file_size(tmp_path / name) == 4
        with open_file(tmp_path / name) as file:
            assert file.read() == b"text"


def test_special_files_are_rejected(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "link").symlink_to("pipe")
    with socket.socket(socket.AF_UNIX) as one:
        one.bind(str(tmp_path / "socket"))
        for path, words in (
            (tmp_path / "pipe", "it is a pipe, not a file"),
            (tmp_path / "link", "it is a pipe, not a file"),
            (tmp_path / "socket", "it is a socket, not a file"),
            (Path("/dev/zero"), "it is a device, not a file"),
            (Path("/dev/tty"), "it is a device, not a file"),
            (tmp_path, "Is a directory"),
            (tmp_path / "none", "No such file"),
        ):
            with pytest.raises(OSError, match=words):
                open_file(path)


def test_pseudo_files_of_size_zero_are_rejected(tmp_path: Path) -> None:
    (tmp_path / "empty").touch()
    with open_file(tmp_path / "empty") as file:
        assert file.read() == b""
    for name in ("/proc/self/environ", "/proc/cpuinfo", "/proc/self/mem"):
        with pytest.raises(OSError, match=r"may never end|Input/output error"):
            open_file(Path(name))


def test_a_pipe_delivers_all_of_its_content_or_none() -> None:
    with pipe_with(b"a secret") as pipe:
        assert pipe.read() == b"a secret"
    with pytest.raises(OSError, match="do not fit"):
        pipe_with(bytes(8 << 20))
