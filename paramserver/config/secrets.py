"""Finds, creates and reads secret files, credential files, and the status pages' tokens."""

from __future__ import annotations

import hmac
import json
import os
import re
import secrets
import tempfile
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from paramserver.base import secret_file_name
from paramserver.config.access import CREDENTIAL_FORMAT, ClientCredential
from paramserver.config.address import is_loopback, parse_address
from paramserver.config.keyring import (
    MIN_SECRET_BYTES,
    ClusterSecret,
    Keyring,
    accepted_secrets,
    read_private_file,
)
from paramserver.config.sections import PeerConfig, StatusConfig
from paramserver.errors import ConfigurationError
from paramserver.operating_system import sync_to_disk

StatusTokens = Callable[[], Sequence[str]]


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


def read_default_secret(cluster: str, addresses: Iterable[str]) -> ClusterSecret:
    """Return the keyring of `default_secret_file`, or empty bytes if there is none.

    Args:
        cluster: The cluster's name.
        addresses: The cluster's addresses, as ``host:port``. The default file is not used for a cluster
            on loopback.

    Raises:
        ConfigurationError: The file is too short, or accessible to other users.
    """
    local = all(one.startswith("unix:") or is_loopback(one.rpartition(":")[0]) for one in addresses)
    path = default_secret_file(cluster)
    return b"" if local or path is None or not os.path.exists(path) else Keyring(path)


def read_secret(config: PeerConfig, join: str | None) -> ClusterSecret:
    """Return the keyring of ``cluster.secret_file``, or else of the cluster's default file.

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
        return Keyring(cluster.secret_file)
    addresses = [join] if join is not None else []
    if join is None and cluster.zookeeper.address is not None:
        ensemble = parse_address(cluster.zookeeper.address)
        addresses = [f"{host}:{port}" for host, port in ensemble.hosts]
    if cluster.insecure or cluster.tls.enabled:
        return b""
    return read_default_secret(cluster.name, addresses)


def read_credential(path: Path) -> ClientCredential:
    """Read a file that ``paramserver credential`` wrote.

    Raises:
        ConfigurationError: The file is missing, invalid, or accessible to other users.
        UnsupportedFormat: A newer release has issued it.
    """
    try:
        content = read_private_file(path, "credential_file")
        CREDENTIAL_FORMAT.check(json.loads(content)["format"], path)
        return ClientCredential.model_validate_json(content)
    except ValueError, KeyError, TypeError, RecursionError:
        # The validation error would quote the file, which may be a secret.
        raise ConfigurationError(
            f"credential_file: {path}: not a credential; issue one with `paramserver credential`"
        ) from None


def write_credential(path: Path, credential: ClientCredential) -> None:
    """Write a credential atomically to a file of mode 0600, which may hold an earlier credential.

    Raises:
        ConfigurationError: The file cannot be written, or holds something else, such as the secret.
    """
    if os.path.lexists(path):
        try:
            read_credential(path)
        except ConfigurationError:
            raise ConfigurationError(
                f"{path} exists, and is not a private credential file: remove it, or choose another"
            ) from None
    try:
        with tempfile.TemporaryDirectory(dir=path.parent) as folder:
            staged = Path(folder, path.name)
            staged.touch(0o600)
            staged.write_text(f"{credential.model_dump_json(indent=2)}\n")
            staged.replace(path)
    except OSError as error:
        raise ConfigurationError(
            f"cannot write a credential to {path}: {error.strerror}"
        ) from error


def read_status_tokens(status: StatusConfig, secret: ClusterSecret) -> StatusTokens:
    """Return a function that lists the access tokens that the status page currently accepts.

    If ``status.token_file`` is set, its token is the only one. Otherwise one token is derived from each
    accepted secret. The first token in the list is the one to show to the user. A token does not reveal
    its secret, so it grants nothing but reading status pages.

    Raises:
        ConfigurationError: The file is missing, invalid, or accessible to other users.
    """
    if (path := status.token_file) is None:
        return lambda: [
            hmac.digest(one, b"paramserver status token", "sha256").hex()[:32]
            for one in accepted_secrets(secret)
            if one
        ]
    token = read_private_file(path, "status.token_file")
    if len(token) < MIN_SECRET_BYTES or not re.fullmatch(rb"[\w.~-]{,1024}", token):
        raise ConfigurationError(
            f"status.token_file: {path}: must have {MIN_SECRET_BYTES} to 1024 letters, digits or "
            f"-._~; generate one with `openssl rand -hex 32 > {path}`"
        )
    return lambda: [token.decode()]
