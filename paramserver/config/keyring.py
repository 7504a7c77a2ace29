"""The secrets of a secret file, which a running process follows so that they can be rotated.

The file has one secret per line. A process proves the first one, its *primary* secret, and accepts a
proof of any. As in Consul's keyring, a rotation has three phases, and two processes that are at most
one phase apart accept each other:

    before    1. add      2. switch    3. remove
    old       old, new    new, old     new
"""

from __future__ import annotations

import hmac
import logging
import os
import threading
import time
from collections.abc import Callable, Iterable
from pathlib import Path

from paramserver.base import open_file
from paramserver.config.access import ClientCredential
from paramserver.errors import ConfigurationError

log = logging.getLogger(__name__)

MIN_SECRET_BYTES = 32
"""The shortest secret, which has 128 bits if it is hexadecimal. It must be this long because anyone who
can connect to a peer can then test guesses offline.
"""
MAX_SECRETS = 8
MAX_PRIVATE_FILE_BYTES = 64 << 10
RELOAD_INTERVAL = 1.0
"""Seconds between two readings of a secret file that is in use."""


class Keyring:
    """The cluster secrets that a process accepts, reloaded from their file so they can be rotated.

    Args:
        path: The secret file.
        secrets: The secrets to start with; by default, those in the file.

    Attributes:
        secrets: The accepted secrets, the primary one first.
        problem: Why the file was ignored when it was last read; empty if it was not.

    Raises:
        ConfigurationError: ``secrets`` is not given, and the file is missing, invalid, or accessible to
            other users.
    """

    def __init__(self, path: Path, secrets: Iterable[bytes] = ()) -> None:
        # A script may change its directory. Links stay unresolved: Kubernetes replaces their targets.
        self.path = path.absolute()
        self.secrets = tuple(secrets) or _read_secrets(path)
        self.problem = ""
        self._lock = threading.Lock()
        self._watchers: dict[object, Callable[[], None]] = {}
        self._polling = False

    def __repr__(self) -> str:
        return f"<Keyring of {self.path}, {len(self.secrets)} secrets>"

    def reload(self) -> None:
        """Read the file again. If it is invalid or lacks the primary secret, keep the current secrets.

        No phase of a rotation removes the primary secret, so a file without it is taken for a mistake.
        That makes a half-written file harmless. For example, the file of phase 2 may end in the middle
        of the new secret, which no other process would accept, or just after it, which would lock out
        the processes that still prove the old one. Both lack the old secret, which is still primary.
        """
        try:
            secrets = _read_secrets(self.path)
            if self.secrets[0] not in secrets:
                raise ConfigurationError(
                    f"cluster.secret_file: {self.path}: lacks the secret in use: add a new secret as "
                    "the second line, then make it the first, and only then remove the old one"
                )
        except ConfigurationError as error:
            if str(error) != self.problem:
                self.problem = str(error)
                log.warning("keeping the previous secrets: %s", error)
        else:
            self.replace(secrets)

    def replace(self, secrets: tuple[bytes, ...]) -> None:
        """Switch to ``secrets``, just read from the file, and notify the watchers if they changed."""
        with self._lock:
            changed = secrets != self.secrets
            self.secrets = secrets
            self.problem = ""
            watchers = list(self._watchers.values())
        if changed:
            log.info("this process now %s", describe_secrets(map(fingerprint, secrets)))
            for watcher in watchers:
                watcher()

    def watch(self, on_change: Callable[[], None]) -> Callable[[], None]:
        """Reload the file every `RELOAD_INTERVAL`, until the returned function is called.

        One thread reads the file for all watchers, and ends after the last has left. A network file
        system that hangs therefore blocks neither an event loop nor the process's exit.

        Args:
            on_change: Called after the secrets have changed, in any thread.
        """
        key = object()

        def stop() -> None:
            with self._lock:
                self._watchers.pop(key, None)

        with self._lock:
            self._watchers[key] = on_change
            if not self._polling:
                threading.Thread(target=self._poll, name="keyring", daemon=True).start()
                self._polling = True
        return stop

    def _poll(self) -> None:
        while True:
            time.sleep(RELOAD_INTERVAL)
            with self._lock:
                if not self._watchers:
                    self._polling = False
                    return
            self.reload()


type ClusterSecret = bytes | Keyring | ClientCredential
"""The secret with which a process authenticates itself to its cluster.

It is either a `Keyring`, which follows a file, or fixed bytes, such as the secret that a run generates
for its own peers. Empty bytes mean that the cluster has no secret.

A client may hold a credential instead, whose keys then take the place of the secrets.
"""


def accepted_secrets(secret: ClusterSecret) -> tuple[bytes, ...]:
    """Return the secrets that a holder of ``secret`` accepts now, the primary one first."""
    if isinstance(secret, ClientCredential):
        return tuple(bytes.fromhex(one.key) for one in secret.endorsements)
    return secret.secrets if isinstance(secret, Keyring) else (secret,)


def fingerprint(secret: bytes) -> str:
    """Return a hash of eight hexadecimal digits that identifies a secret in logs and diagnostics.

    An attacker can test guesses of the secret against the hash, but a handshake already allows that.
    """
    return hmac.digest(secret, b"paramserver fingerprint", "sha256").hex()[:8]


def describe_secrets(fingerprints: Iterable[str]) -> str:
    """Return a phrase such as "uses the secret 1f0c9a7e, and also accepts 5b2d44c1"."""
    primary, *others = fingerprints
    accepts = f"also accepts {' and '.join(others)}" if others else "accepts no other"
    return f"uses the secret {primary}, and {accepts}"


def _read_secrets(path: Path) -> tuple[bytes, ...]:
    where = f"cluster.secret_file: {path}"
    lines = [line.strip() for line in read_private_file(path, "cluster.secret_file").split(b"\n")]
    if any(b"paramserver-credential/" in line for line in lines):
        raise ConfigurationError(
            f"{where}: a credential, not the secret: it works only as the credential_file of a client"
        )
    if len(lines) == 1 and len(lines[0]) < MIN_SECRET_BYTES:
        raise ConfigurationError(
            f"{where}: shorter than {MIN_SECRET_BYTES} bytes; generate one with "
            f"`openssl rand -hex 32 > {path}`"
        )
    for number, line in enumerate(lines if len(lines) > 1 else (), 1):
        # A comment would become a secret that is easy to guess.
        if line.startswith(b"#") or 0 < len(line) < MIN_SECRET_BYTES:
            fault = (
                "a comment" if line.startswith(b"#") else f"shorter than {MIN_SECRET_BYTES} bytes"
            )
            raise ConfigurationError(
                f"{where}: line {number} is {fault}; each line must be one secret, as from "
                "`openssl rand -hex 32`"
            )
    secrets = tuple(dict.fromkeys(filter(None, lines)))
    if len(secrets) > MAX_SECRETS:
        raise ConfigurationError(f"{where}: over {MAX_SECRETS} secrets; remove the old ones")
    return secrets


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
        if _may_be_a_secret(path):
            raise ConfigurationError(
                f"{key}: {error.strerror}: pass the path of a file, not its content (the value is not "
                "shown, because it looks like a secret)"
            ) from None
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


def _may_be_a_secret(path: Path) -> bool:
    """Return True if ``path`` names no file, and ends like a secret in hexadecimal or in Base64."""
    is_long_word = len(path.name) >= MIN_SECRET_BYTES and not path.suffix
    has_padding = path.name.endswith("=")  # a slash in Base64 may have cut the name short
    return (is_long_word or has_padding) and not os.path.lexists(path)
