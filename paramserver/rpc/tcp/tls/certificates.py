"""Derives a certificate authority from the cluster secret, and issues certificates with it.

Every holder of the secret computes the same Ed25519 key, so nothing else has to be distributed. A
certificate lets anyone test guesses of the secret offline, so the secret must be random.

Import this module lazily: a cluster on one machine never needs `cryptography`.
"""

from __future__ import annotations

import hmac
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID

from paramserver.config import CREDENTIAL_FORMAT, ClientCredential, Endorsement, Grant

# The secret does not expire, and a machine with a wrong clock must still be able to join.
NOT_BEFORE = datetime(1970, 1, 1, tzinfo=UTC)
NOT_AFTER = datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)  # RFC 5280, section 4.1.2.5

_AUTHORITY = x509.Name.from_rfc4514_string("CN=paramserver cluster")
_MEMBER = x509.Name.from_rfc4514_string("CN=paramserver member")


class Issued(NamedTuple):
    """The TLS credentials that `issue` generates for one member of a cluster, in PEM format.

    They are the certificates of the trusted authorities, and the member's certificate and private key.
    """

    authorities: str
    certificate: str
    key: str


def issue(secrets: Sequence[bytes]) -> Issued:
    """Generate a private key and a TLS certificate for one member of the cluster.

    Each of the ``secrets`` yields a certificate authority, and the first of them signs the certificate.
    """
    authorities = [*map(_derive_authority, secrets)]
    key = Ed25519PrivateKey.generate()
    return Issued(_self_sign(authorities), _sign(key, authorities[0]), _to_pem(key))


def issue_credential(secrets: Sequence[bytes], cluster: str, grant: Grant) -> ClientCredential:
    """Return a credential that ``cluster`` accepts for as long as it holds any of the ``secrets``.

    The certificates only admit a client to the handshake, which checks the grant. They are valid for
    neither a server nor an authority. A holder therefore cannot pose as a peer, not even to the other
    holders of the same credential.
    """
    authorities = [*map(_derive_authority, secrets)]
    key = Ed25519PrivateKey.generate()
    client_only = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH])
    return ClientCredential(
        format=CREDENTIAL_FORMAT.tag,
        cluster=cluster,
        grant=grant,
        endorsements=tuple(
            Endorsement(grant.derive_key(secret, cluster).hex(), _sign(key, authority, client_only))
            for secret, authority in zip(secrets, authorities, strict=True)
        ),
        authorities=_self_sign(authorities),
        private_key=_to_pem(key),
    )


def _derive_authority(secret: bytes) -> Ed25519PrivateKey:
    assert secret, "anyone could derive the authority of an empty secret"
    seed = hmac.digest(secret, b"paramserver certificate authority", "sha256")
    return Ed25519PrivateKey.from_private_bytes(seed)


def _self_sign(authorities: Sequence[Ed25519PrivateKey]) -> str:
    """Return the authorities' own certificates, in PEM format.

    All authorities have one name, so OpenSSL needs key identifiers to choose among several. A single
    authority gets none. OpenSSL then tries it on the certificate of any other secret, and reports a
    wrong signature, which tells a wrong secret from a site's certificate.
    """
    if len(authorities) == 1:
        return _sign(authorities[0], authorities[0])
    return "".join(
        _sign(one, one, x509.SubjectKeyIdentifier.from_public_key(one.public_key()))
        for one in authorities
    )


def _sign(
    subject: Ed25519PrivateKey, authority: Ed25519PrivateKey, *extensions: x509.ExtensionType
) -> str:
    is_authority = subject is authority
    builder = (
        x509.CertificateBuilder()
        .issuer_name(_AUTHORITY)
        .subject_name(_AUTHORITY if is_authority else _MEMBER)
        .public_key(subject.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(NOT_BEFORE)
        .not_valid_after(NOT_AFTER)
        .add_extension(x509.BasicConstraints(is_authority, None), critical=True)
    )
    if not is_authority:
        issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(authority.public_key())
        builder = builder.add_extension(issuer, critical=False)
    for extension in extensions:
        builder = builder.add_extension(extension, critical=False)
    return builder.sign(authority, None).public_bytes(Encoding.PEM).decode()


def _to_pem(key: Ed25519PrivateKey) -> str:
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()
