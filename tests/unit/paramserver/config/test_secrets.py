"""Secret files must be private, regular files of a reasonable size."""

import os
from pathlib import Path

import pytest

from nodes.frameworks.settings import ScriptConfig
from paramserver.config.keyring import Keyring, accepted_secrets
from paramserver.config.loading import load
from paramserver.config.secrets import (
    create_secret_file,
    read_secret,
    read_status_tokens,
)
from paramserver.config.sections import PeerConfig, StatusConfig
from paramserver.errors import ConfigurationError


def read_secret_file(path: Path) -> bytes:
    (secret,) = Keyring(path).secrets
    return secret


def test_secret_is_stripped(tmp_path: Path) -> None:
    path = tmp_path / "secret"
    path.write_text("  thirty-two bytes or more, at the least\n")
    path.chmod(0o600)
    assert read_secret_file(path) == b"thirty-two bytes or more, at the least"


def test_only_a_root_owned_secret_may_be_group_readable(tmp_path: Path) -> None:
    if os.geteuid() != 0:
        pytest.skip("chown requires root")
    path = tmp_path / "secret"
    path.write_text("thirty-two bytes or more, at the least")
    path.chmod(0o440)
    os.chown(path, 0, 2000)  # as Kubernetes mounts it for a group
    assert read_secret_file(path) == b"thirty-two bytes or more, at the least"
    os.chown(path, 1000, 2000)
    with pytest.raises(ConfigurationError, match="accessible to other users"):
        read_secret_file(path)


@pytest.mark.parametrize(
    ("content", "mode", "words"),
    [
        (b"x" * 31, 0o600, "shorter than 32 bytes"),
        (b"", 0o600, "shorter than 32 bytes"),
        (b"x" * 40, 0o644, "accessible to other users; run `chmod 600 .* container with mode 0440"),
        (b"x" * 40, 0o620, "accessible to other users"),
        (b"x" * 70_000, 0o600, "over 64 KiB"),
        (b"x" * 40 + b"\n\n" + b"y" * 31, 0o600, "line 3 is shorter than 32 bytes"),
        (b"x" * 40 + b"\n# " + b"y" * 40, 0o600, "line 2 is a comment"),
        (b"\n".join(b"%040d" % number for number in range(9)), 0o600, "over 8 secrets"),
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
    with pytest.raises(ConfigurationError, match="a pipe"):
        read_secret_file(tmp_path / "pipe")


def test_created_secret_is_private_random_and_never_overwritten(tmp_path: Path) -> None:
    one = tmp_path / "one"
    other = tmp_path / "other"
    assert create_secret_file(one)
    assert create_secret_file(other)
    secret = read_secret_file(one)
    assert not create_secret_file(one)
    assert secret == read_secret_file(one) != read_secret_file(other)
    assert one.stat().st_mode & 0o777 == 0o600
    assert sorted(tmp_path.iterdir()) == [one, other]
    with pytest.raises(ConfigurationError, match="pass --secret-file"):
        create_secret_file(tmp_path / "missing/secret")


@pytest.mark.parametrize(
    ("cluster", "join", "used"),
    [
        ({}, "a:7000", True),
        ({"zookeeper": {"address": "zk1,zk2/lab"}}, None, True),
        ({}, "127.0.0.1:7000", False),
        ({}, "[::1]:7000", False),
        ({"zookeeper": {"address": "localhost"}}, None, False),
        ({}, None, False),
        ({"insecure": True}, "a:7000", False),
        ({"tls": {"ca_file": "a", "cert_file": "b", "key_file": "c"}}, "a:7000", False),
        ({"name": "other"}, "a:7000", False),
    ],
)
def test_default_secret_is_for_its_cluster_beyond_loopback(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    cluster: dict[str, object],
    join: str | None,
    used: bool,
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    create_secret_file(path := tmp_path / ".paramserver-local.secret")
    secret = read_secret(PeerConfig.model_validate({"cluster": cluster}), join)
    assert accepted_secrets(secret) == (read_secret_file(path) if used else b"",)


def test_status_token_comes_from_its_file_or_the_secret(tmp_path: Path) -> None:
    assert read_status_tokens(StatusConfig(), b"")() == []
    assert len({read_status_tokens(StatusConfig(), one)()[0] for one in (b"a", b"a", b"b")}) == 2
    create_secret_file(path := tmp_path / "token")
    assert read_status_tokens(StatusConfig(token_file=path), b"a")() == path.read_text().split()
    for invalid in ("x" * 31, "x" * 32 + "&", "é" * 32):
        path.write_text(invalid)
        with pytest.raises(ConfigurationError, match=f"^status.token_file: {path}: must have 32"):
            read_status_tokens(StatusConfig(token_file=path), b"a")


@pytest.mark.parametrize("model", [PeerConfig, ScriptConfig])
def test_listening_beyond_loopback_finds_the_default_secret(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, model: type[PeerConfig | ScriptConfig]
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    path = tmp_path / ".paramserver-lab.secret"
    flags = {"cluster.host": "0.0.0.0"}
    sets = ["cluster.name=lab"]
    with pytest.raises(ConfigurationError, match="there is no secret"):
        load(model, sets=sets, flags=flags)
    assert (
        load(model, sets=sets, flags=flags, creates_secret=True).config.cluster.secret_file == path
    )
    create_secret_file(path)
    assert load(model, sets=sets, flags=flags).config.cluster.secret_file == path
    assert load(model, sets=sets).config.cluster.secret_file is None
    insecure = load(model, sets=[*sets, "cluster.insecure=true"], flags=flags)
    assert insecure.config.cluster.secret_file is None
