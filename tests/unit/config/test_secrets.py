"""The files of secrets: private, short, and real."""

import os
from pathlib import Path

import pytest

from paramserver.config.secrets import read_secret_file
from paramserver.errors import ConfigurationError


def test_a_secret_is_read_without_the_space_around_it(tmp_path: Path) -> None:
    path = tmp_path / "secret"
    path.write_text("  sixteen bytes or more\n")
    path.chmod(0o600)
    assert read_secret_file(path) == b"sixteen bytes or more"


def test_only_a_file_of_root_may_be_open_to_its_group(tmp_path: Path) -> None:
    if os.geteuid() != 0:
        pytest.skip("only root can give files away")
    path = tmp_path / "secret"
    path.write_text("sixteen bytes or more")
    path.chmod(0o440)
    os.chown(path, 0, 2000)  # as Kubernetes mounts it for a group
    assert read_secret_file(path) == b"sixteen bytes or more"
    os.chown(path, 1000, 2000)
    with pytest.raises(ConfigurationError, match="others may read it"):
        read_secret_file(path)


@pytest.mark.parametrize(
    ("content", "mode", "words"),
    [
        (b"short", 0o600, "shorter than 16 bytes"),
        (b"", 0o600, "shorter than 16 bytes"),
        (
            b"x" * 40,
            0o644,
            "others may read it; `chmod 600 .* container with mode 0440",
        ),
        (b"x" * 40, 0o620, "others may read it"),
        (b"x" * 70_000, 0o600, "over 64 KiB"),
    ],
)
def test_what_is_no_secret_is_refused(
    tmp_path: Path, content: bytes, mode: int, words: str
) -> None:
    path = tmp_path / "secret"
    path.write_bytes(content)
    path.chmod(mode)
    with pytest.raises(ConfigurationError, match=rf"^cluster\.secret_file: {path}: .*{words}"):
        read_secret_file(path)


def test_a_pipe_is_no_secret(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe", 0o600)
    with pytest.raises(ConfigurationError, match="it is a pipe, not a file"):
        read_secret_file(tmp_path / "pipe")
