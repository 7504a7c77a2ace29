"""A process's credentials, which decide when TLS is required and provide the TLS contexts.

This module also turns TLS failures into errors that tell the user what to fix.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import re
import ssl
from collections.abc import Callable
from typing import NamedTuple

from paramserver.base import pipe_with, regular_file_size
from paramserver.config import (
    ClientCredential,
    ClusterSecret,
    Keyring,
    TlsConfig,
    accepted_secrets,
    read_private_file,
)
from paramserver.errors import AuthenticationFailed, ConfigurationError
from paramserver.rpc.wire.handshake import (
    Identity,
    credential_mismatch,
    different_secrets,
    secret_mismatch,
)

log = logging.getLogger(__name__)

_PEM_CERTIFICATE = re.compile(f"{ssl.PEM_HEADER}.*?{ssl.PEM_FOOTER}", re.DOTALL)
_CERTIFICATE_ALERT = re.compile(r"ALERT_(.*CERTIFICATE.*|UNKNOWN_CA|DECRYPT_ERROR)$")
_SIGNATURE_FAILURE = 7
"""OpenSSL's X509_V_ERR_CERT_SIGNATURE_FAILURE; the remote end receives the alert decrypt_error."""


class Contexts(NamedTuple):
    """The client's and the server's TLS context, and the DER certificate that both present."""

    client: ssl.SSLContext
    server: ssl.SSLContext
    certificate: bytes


class Credentials:
    """What a process authenticates with: the cluster secret, the site's certificates, both or neither.

    Use `load_credentials` to get the instance that all connections of the process share.
    """

    def __init__(self, secret: ClusterSecret, tls: TlsConfig | None) -> None:
        self._secret = secret
        self._site = tls if tls is not None and tls.enabled else None
        self._contexts: Contexts | None = None
        self._loaded: object = None
        self._reload_error = ""
        if self._site is not None:
            self._loaded = _file_versions(self._site)
            self._contexts = _site_contexts(self._site)
        elif isinstance(secret, ClientCredential):
            self._contexts = _credential_contexts(secret)

    def requires_tls(self, *, unix: bool) -> bool:
        """Return True if a connection must begin with a TLS handshake.

        On a Unix socket, the handshake serves only to check the site's certificates, and plaintext
        follows.
        """
        return self._site is not None or (bool(self._secret) and not unix)

    def contexts(self) -> Contexts:
        """Return the contexts for a new connection, with the current secrets or certificates."""
        self._reload_certificates()
        return self._contexts or _derived_contexts(accepted_secrets(self._secret))

    def _reload_certificates(self) -> None:
        """Load the site's certificates again if their files have changed."""
        if self._site is None:
            return
        current = _file_versions(self._site)
        if current == self._loaded:
            return
        try:
            self._contexts = _site_contexts(self._site)
            self._loaded = current
            self._reload_error = ""
        except ConfigurationError as error:  # such as a new certificate beside the old key
            # The next connection tries again: the cause may pass, like too many open files.
            if str(error) != self._reload_error:
                self._reload_error = str(error)
                log.warning("keeping the previous TLS certificate: %s", error)

    def watch(self, on_change: Callable[[], None]) -> Callable[[], None]:
        """Keep reloading the secret file, if there is one; return a function that stops this.

        ``on_change`` is called on the running event loop after the secrets have changed.
        """
        if not isinstance(self._secret, Keyring):
            return lambda: None
        loop = asyncio.get_running_loop()

        def schedule() -> None:
            with contextlib.suppress(RuntimeError):  # the loop has closed
                loop.call_soon_threadsafe(on_change)

        return self._secret.watch(schedule)

    def mode_mismatch(self, server: Identity) -> AuthenticationFailed:
        """Return the error with which ``server`` rejects a client when only one of them uses TLS."""
        if self._site is not None:
            return AuthenticationFailed(
                f"{server} requires a certificate, and the client has none: set "
                "cluster.tls.ca_file, cluster.tls.cert_file and cluster.tls.key_file"
            )
        return secret_mismatch("the client", not self._secret, server, bool(self._secret))

    def rejection(
        self, error: ssl.SSLError, me: Identity, address: str, *, is_client: bool
    ) -> AuthenticationFailed | None:
        """Return an explanatory error if ``error`` means that a certificate was rejected, else None."""
        remote = f"the peer at {address}"
        if isinstance(error, ssl.SSLCertVerificationError):
            other_key = error.verify_code == _SIGNATURE_FAILURE
            text = f"{me.name} rejected the certificate of {remote}: {error.verify_message}"
        elif alert := _CERTIFICATE_ALERT.search(error.reason or ""):
            # A client verifies first, so it knows that this server has a secret, and no cluster.tls.
            other_key = alert[1] == "DECRYPT_ERROR" or (is_client and alert[1] == "UNKNOWN_CA")
            text = f"{remote} rejected the certificate of {me.name}: {describe(error)}"
        elif error.reason == "PEER_DID_NOT_RETURN_A_CERTIFICATE":
            other_key = False
            text = f"{remote} presented no certificate to {me.name}"
        else:
            return None
        if self._site is not None:
            return AuthenticationFailed(f"{text}; check cluster.tls and the clock on both")
        if isinstance(self._secret, ClientCredential):
            mismatch = credential_mismatch(self._secret.grant, remote)
            return AuthenticationFailed(f"{mismatch}, or pass tls if the cluster has cluster.tls")
        if other_key:
            return different_secrets(me.name, remote, me.cluster)
        if len(accepted_secrets(self._secret)) > 1:  # see `certificates._self_sign`
            mismatch = different_secrets(me.name, remote, me.cluster)
            return AuthenticationFailed(f"{mismatch}; or else only one of them has cluster.tls")
        return AuthenticationFailed(f"{text}; set cluster.tls on both, or on neither")


@functools.lru_cache(maxsize=16)
def load_credentials(secret: ClusterSecret, tls: TlsConfig | None = None) -> Credentials:
    """Return the credentials, which all connections of the process share.

    Args:
        secret: The cluster secret; may be empty.
        tls: The site's certificates. Without them, certificates are derived from ``secret``.

    Raises:
        ConfigurationError: A file of ``tls`` is missing or invalid.
    """
    return Credentials(secret, tls)


def describe(error: OSError) -> str:
    """Return OpenSSL's reason for an error in words, without its source location."""
    if reason := getattr(error, "reason", None):
        return str(re.sub(r"^\w+_ALERT_", "", reason).lower().replace("_", " "))
    return "not in PEM format" if isinstance(error, ssl.SSLError) else str(error.strerror)


def _first_certificate(chain: str) -> str:
    first = _PEM_CERTIFICATE.search(chain)
    return first[0] if first else ""


def _new_contexts(certificate: str) -> Contexts:
    """Return contexts that require TLS 1.3 and a peer certificate. No authority is loaded yet."""
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    for context in (client, server):
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname = False  # all peers have the same rights, at any address
        context.verify_mode = ssl.CERT_REQUIRED
    server.num_tickets = 0  # a resumed session would skip the check of the certificate
    return Contexts(client, server, ssl.PEM_cert_to_DER_cert(certificate))


@functools.lru_cache(maxsize=16)
def _derived_contexts(secrets: tuple[bytes, ...]) -> Contexts:
    from paramserver.rpc.tcp.tls.certificates import issue

    return _contexts_from_pem(*issue(secrets))


def _credential_contexts(credential: ClientCredential) -> Contexts:
    certificate = credential.endorsements[0].certificate
    try:
        return _contexts_from_pem(credential.authorities, certificate, credential.private_key)
    except (OSError, TypeError, ValueError) as error:
        raise ConfigurationError(f"{credential.grant} is damaged: copy its file again") from error


def _contexts_from_pem(authorities: str, certificate: str, private_key: str) -> Contexts:
    contexts = _new_contexts(_first_certificate(certificate))
    for context in (contexts.client, contexts.server):
        # The ssl module can load a private key only from a path.
        with pipe_with(certificate.encode()) as chain, pipe_with(private_key.encode()) as key:
            context.load_cert_chain(f"/dev/fd/{chain.fileno()}", f"/dev/fd/{key.fileno()}")
        context.load_verify_locations(cadata=authorities)
    return contexts


def _file_versions(tls: TlsConfig) -> object:
    """Return a value that changes whenever the CA file, certificate file or key file changes."""
    try:
        found = [path.stat() for path in (tls.ca_file, tls.cert_file, tls.key_file) if path]
    except OSError:
        return None
    return [(status.st_ino, status.st_ctime_ns, status.st_size) for status in found]


def _site_contexts(tls: TlsConfig) -> Contexts:
    ca = tls.ca_file
    certificate = tls.cert_file
    key = tls.key_file
    assert ca is not None
    assert certificate is not None
    assert key is not None
    read_private_file(key, "cluster.tls.key_file")
    where = f"cluster.tls.cert_file: {certificate}"
    try:
        regular_file_size(certificate)
        contexts = _new_contexts(_first_certificate(certificate.read_text(errors="replace")))
        for context in (contexts.client, contexts.server):
            where = f"cluster.tls.ca_file: {ca}"
            regular_file_size(ca)
            context.load_verify_locations(ca)
            where = f"cluster.tls.key_file: {key}: not the unencrypted key of {certificate}"
            # Without a password OpenSSL would prompt on the terminal for an encrypted key.
            context.load_cert_chain(certificate, key, password="")
    except OSError as error:
        raise ConfigurationError(f"{where}: {describe(error)}") from error
    except ValueError as error:
        raise ConfigurationError(f"{where}: not in PEM format") from error
    return contexts
