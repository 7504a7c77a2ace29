"""Secret files must be private, regular files of a reasonable size."""

import os
from pathlib import Path

import pytest

from paramserver.config.secrets import read_secret_file
from paramserver.errors import ConfigurationError


def test_secret_is_stripped(tmp_path: Path) -> None:
    path = tmp_path / "secret"
    path.write_text("  sixteen bytes or more\n")
    path.chmod(0o600)
    assert read_secret_file(path) == b"sixteen bytes or more"


def test_only_a_root_owned_secret_may_be_group_readable(tmp_path: Path) -> None:
    if os.geteuid() != 0:
        pytest.skip("chown requires root")
    path = tmp_path / "secret"
    path.write_text("sixteen bytes or more")
    path.chmod(0o440)
    os.chown(path, 0, 2000)  # as Kubernetes mounts it for a group
    assert read_secret_file(path) == b"sixteen bytes or more"
    os.chown(path, 1000, 2000)
    with pytest.raises(ConfigurationError, match="accessible to other users"):
        read_secret_file(path)


@pytest.mark.parametrize(
    ("content", "mode", "words"),
    [
        (b"short", 0o600, "shorter than 16 bytes"),
        (b"", 0o600, "shorter than 16 bytes"),
        (b"x" * 40, 0o644, "accessible to other users; run `chmod 600 .* container with mode 0440"),
        (b"x" * 40, 0o620, "accessible to other users"),
        (b"x" * 70_000, 0o600, "over 64 KiB"),
    ],
)
def test_invalid_secret_is_rejected(tmp_path: Path, content: bytes, mode: int, words: str) -> None:
    path = tmp_path / "secret"
    path.write_bytes(content)
    path.chmod(mode)
    with pytest.raises(ConfigurationError, match=rf"^cluster\.secret_file: {path}: .*{words}"):
        read_secret_file(path)


def test_pipe_is_rejected_as_secret(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe", 0o600)
    with pytest.raises(ConfigurationError, match="it is a pipe, not a file"):
        read_secret_file(tmp_path / "pipe")
