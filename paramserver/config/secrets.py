"""Reads the cluster secret and other credential files."""

from __future__ import annotations

from pathlib import Path

from paramserver.base.files import open_file
from paramserver.config.sections import PeerConfig
from paramserver.errors import ConfigurationError

MIN_SECRET_BYTES = 16
MAX_PRIVATE_FILE_BYTES = 64 << 10


def read_secret(config: PeerConfig) -> bytes:
    """Return the cluster secret from ``cluster.secret_file``, or empty bytes if none is configured.

    Raises:
        ConfigurationError: The file is missing, too short, or accessible to other users.
    """
    path = config.cluster.secret_file
    if path is None:
        return b""
    return read_secret_file(path)


def read_secret_file(path: Path) -> bytes:
    """Read a secret of at least 16 bytes from a private file; see `read_private_file`."""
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
