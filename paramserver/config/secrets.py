"""Finds, creates and reads the cluster secret, and reads other credential files."""

from __future__ import annotations

import hmac
import os
import re
import secrets
import tempfile
from collections.abc import Iterable
from pathlib import Path

from paramserver.base import open_file, secret_file_name
from paramserver.config.address import is_loopback, parse_address
from paramserver.config.sections import PeerConfig, StatusConfig
from paramserver.errors import ConfigurationError
from paramserver_kernels.operating_system import sync_to_disk

MIN_SECRET_BYTES = 32
"""The shortest secret, which has 128 bits if it is hexadecimal. It must be this long because anyone who
can connect to a peer can then test guesses offline.
"""
MAX_PRIVATE_FILE_BYTES = 64 << 10


def default_secret_file(cluster: str) -> Path | None:
    """Return where the secret of a cluster is if no file is given; None without a home directory."""
    path = Path(os.path.expanduser(secret_file_name(cluster)))
    return path if path.is_absolute() else None


def create_secret_file(path: Path) -> bool:
    """Write a random secret to a file of mode 0600; return False if the file already exists.

    Raises:
        ConfigurationError: The file cannot be written.
    """
    if os.path.lexists(path):
        return False
    try:
        with tempfile.NamedTemporaryFile("w", dir=path.parent, prefix=f"{path.name}.") as file:
            file.write(f"{secrets.token_hex(32)}\n")
            file.flush()
            sync_to_disk(file.fileno())
            os.link(file.name, path)  # complete at once, and never over another peer's file
    except FileExistsError:
        return False
    except OSError as error:
        raise ConfigurationError(
            f"cannot write a secret to {path}: {error.strerror}; generate one elsewhere with "
            "`openssl rand -hex 32`, and pass --secret-file FILE"
        ) from error
    return True


def read_default_secret(cluster: str, addresses: Iterable[str]) -> bytes:
    """Return the secret in `default_secret_file`, or empty bytes if there is none.

    Args:
        cluster: The cluster's name.
        addresses: The cluster's addresses, as ``host:port``. The default file is not used for a cluster
            on loopback.

    Raises:
        ConfigurationError: The file is too short, or accessible to other users.
    """
    local = all(one.startswith("unix:") or is_loopback(one.rpartition(":")[0]) for one in addresses)
    path = default_secret_file(cluster)
    return b"" if local or path is None or not os.path.exists(path) else read_secret_file(path)


def read_secret(config: PeerConfig, join: str | None) -> bytes:
    """Return the secret from ``cluster.secret_file``, or else from the cluster's default file.

    The result is empty if there is no secret; see `read_default_secret`.

    Args:
        config: The configuration. If ``cluster.insecure`` or ``cluster.tls`` is set, the default file
            is not used.
        join: The coordinator's address; None for the configured ZooKeeper, if any.

    Raises:
        ConfigurationError: The file is missing, too short, or accessible to other users.
    """
    cluster = config.cluster
    if cluster.secret_file is not None:
        return read_secret_file(cluster.secret_file)
    addresses = [join] if join is not None else []
    if join is None and cluster.zookeeper.address is not None:
        ensemble = parse_address(cluster.zookeeper.address)
        addresses = [f"{host}:{port}" for host, port in ensemble.hosts]
    if cluster.insecure or cluster.tls.enabled:
        return b""
    return read_default_secret(cluster.name, addresses)


def read_status_token(status: StatusConfig, secret: bytes) -> str | None:
    """Return the token in ``status.token_file``, or else the one derived from ``secret``, if any.

    The token does not reveal the secret, so it grants nothing but reading status pages.

    Raises:
        ConfigurationError: The file is missing, invalid, or accessible to other users.
    """
    if (path := status.token_file) is None:
        derived = hmac.digest(secret, b"paramserver status token", "sha256").hex()[:32]
        return derived if secret else None
    token = read_private_file(path, "status.token_file")
    if len(token) < MIN_SECRET_BYTES or not re.fullmatch(rb"[\w.~-]{,1024}", token):
        raise ConfigurationError(
            f"status.token_file: {path}: must have {MIN_SECRET_BYTES} to 1024 letters, digits or "
            f"-._~; generate one with `openssl rand -hex 32 > {path}`"
        )
    return token.decode()


def read_secret_file(path: Path) -> bytes:
    """Read the cluster secret from a file that only its owner may access.

    The function raises `ConfigurationError` if the secret is shorter than `MIN_SECRET_BYTES`.
    """
    secret = read_private_file(path, "cluster.secret_file")
    if len(secret) < MIN_SECRET_BYTES:
        raise ConfigurationError(
            f"cluster.secret_file: {path}: shorter than {MIN_SECRET_BYTES} bytes; generate one with "
            f"`openssl rand -hex 32 > {path}`"
        )
    return secret


def read_private_file(path: Path, key: str) -> bytes:
    """Read a credential file, and strip the surrounding whitespace.

    Args:
        path: The file. Only its owner may have access; its group may read it if the owner is root,
            which is how Kubernetes mounts secrets.
        key: The configuration key that names the file, for error messages.

    Raises:
        ConfigurationError: The file is missing, not a regular file, over 64 KiB, or accessible to
            other users.
    """
    try:
        with open_file(path) as file:
            text = file.read(MAX_PRIVATE_FILE_BYTES + 1)
        status = path.stat()
    except OSError as error:
        raise ConfigurationError(f"{key}: {path}: {error.strerror}") from error
    if len(text) > MAX_PRIVATE_FILE_BYTES:
        raise ConfigurationError(
            f"{key}: {path}: over {MAX_PRIVATE_FILE_BYTES >> 10} KiB: too large for a secret"
        )
    if status.st_mode & (0o037 if status.st_uid == 0 else 0o077):
        raise ConfigurationError(
            f"{key}: {path}: accessible to other users; run `chmod 600 {path}`, or mount it into a "
            "container with mode 0440"
        )
    return text.strip()
