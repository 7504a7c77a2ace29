"""The file and the line that tell a launched peer its cluster."""

from pathlib import Path

import pytest

from paramserver.config.keyring import Keyring
from paramserver.errors import ConfigurationError, NotReady, VersionMismatch
from paramserver.launch.bootstrap import BootstrapInfo

INFO = BootstrapInfo(b"ab" * 32, "10.0.0.5:7000", remote=True)


def test_file_is_private_and_replaces_a_planted_link(tmp_path: Path) -> None:
    path = tmp_path / "bootstrap"
    target = tmp_path / "public"
    path.symlink_to(target)
    INFO.write(path)
    assert (BootstrapInfo.read(path), path.stat().st_mode & 0o777) == (INFO, 0o600)
    assert not target.exists()
    path.chmod(0o644)
    with pytest.raises(ConfigurationError, match="accessible to other users"):
        BootstrapInfo.read(path)


def test_a_peer_starts_with_the_current_secrets_whatever_their_file_holds(tmp_path: Path) -> None:
    keyring = Keyring(tmp_path / "missing", [b"old"])
    info = BootstrapInfo(keyring, "10.0.0.5:7000")
    keyring.replace((b"new", b"old"))
    received = BootstrapInfo.decode(info.encode(), "in a test").secret
    assert (received.path, received.secrets) == (keyring.path, (b"new", b"old"))


def test_secret_is_not_printed() -> None:
    assert "abab" not in repr(INFO)


def test_another_version_is_named_even_if_its_fields_differ() -> None:
    with pytest.raises(VersionMismatch, match="driver has 9.0"):
        BootstrapInfo.decode(b'{"version": "9.0", "certificate": ""}', "in a test")


@pytest.mark.parametrize("line", [b"", b"[]", b"{}", b"\xff"])
def test_other_data_is_rejected(line: bytes) -> None:
    with pytest.raises(NotReady, match="^invalid data"):
        BootstrapInfo.decode(line, "in a test")
