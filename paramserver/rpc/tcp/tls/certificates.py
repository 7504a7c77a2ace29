"""Derives a certificate authority from the cluster secret, and issues a certificate with it.

Every holder of the secret computes the same Ed25519 key, so nothing else has to be distributed. A
certificate lets anyone test guesses of the secret offline, so the secret must be random.

Import this module lazily: a cluster on one machine never needs `cryptography`.
"""

from __future__ import annotations

import hmac
from datetime import UTC, datetime
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

# The secret does not expire, and a machine with a wrong clock must still be able to join.
NOT_BEFORE = datetime(1970, 1, 1, tzinfo=UTC)
NOT_AFTER = datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)  # RFC 5280, section 4.1.2.5

_AUTHORITY = x509.Name.from_rfc4514_string("CN=paramserver cluster")
_MEMBER = x509.Name.from_rfc4514_string("CN=paramserver member")


class Issued(NamedTuple):
    """The TLS credentials that `issue` generates for one member of a cluster, in PEM format.

    They are the certificate authority's certificate, and the member's certificate and private key.
    """

    authority: str
    certificate: str
    key: str


def issue(secret: bytes) -> Issued:
    """Generate a private key and a TLS certificate for one member of the cluster.

    The certificate is signed by a certificate authority whose key is derived from the cluster's
    ``secret``.
    """
    seed = hmac.digest(secret, b"paramserver certificate authority", "sha256")
    authority, key = Ed25519PrivateKey.from_private_bytes(seed), Ed25519PrivateKey.generate()

    def sign(name: x509.Name, subject: Ed25519PrivateKey) -> str:
        certificate = (
            x509.CertificateBuilder()
            .issuer_name(_AUTHORITY)
            .subject_name(name)
            .public_key(subject.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(NOT_BEFORE)
            .not_valid_after(NOT_AFTER)
            .add_extension(x509.BasicConstraints(subject is authority, None), critical=True)
            .sign(authority, None)
        )
        return certificate.public_bytes(Encoding.PEM).decode()

    private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return Issued(sign(_AUTHORITY, authority), sign(_MEMBER, key), private.decode())
