"""The cluster's secret and other private files."""

from __future__ import annotations

from pathlib import Path

from paramserver.base.files import open_file
from paramserver.config.sections import PeerConfig
from paramserver.errors import ConfigurationError

MIN_SECRET = 16
LARGEST = 64 << 10


def read_secret(config: PeerConfig) -> bytes:
    """Return the cluster's secret from ``cluster.secret_file``; empty if no file is configured.

    Raises:
        ConfigurationError: the file is missing, too short or readable by others.
    """
    path = config.cluster.secret_file
    if path is None:
        return b""
    return read_secret_file(path)


def read_secret_file(path: Path) -> bytes:
    """Read a secret file: 16 bytes or more, without the white space around them."""
    secret = read_private_file(path, "cluster.secret_file")
    if len(secret) < MIN_SECRET:
        raise ConfigurationError(
            f"cluster.secret_file: {path}: shorter than {MIN_SECRET} bytes; make one with "
            f"`openssl rand -hex 32 > {path}`"
        )
    return secret


def read_private_file(path: Path, key: str) -> bytes:
    """Read the file that ``key`` names, without the white space around its text.

    Raises:
        ConfigurationError: it is missing, no regular file, over 64 KiB, or others may read it.
            The group may, if the file belongs to root: so Kubernetes gives a secret to a service.
    """
    try:
        with open_file(path) as file:
            text = file.read(LARGEST + 1)
        found = path.stat()
    except OSError as error:
        raise ConfigurationError(f"{key}: {path}: {error.strerror}") from error
    if len(text) > LARGEST:
        raise ConfigurationError(f"{key}: {path}: over {LARGEST >> 10} KiB: is this a secret?")
    if found.st_mode & (0o037 if found.st_uid == 0 else 0o077):
        raise ConfigurationError(
            f"{key}: {path}: others may read it; `chmod 600 {path}`, or mount it into a container "
            "with mode 0440"
        )
    return text.strip()
