"""A site's certificate authority."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from paramserver.config.sections import TlsConfig


class Authority:
    """A CA with a new key, which writes its files into ``directory``."""

    def __init__(self, directory: Path, name: str = "site") -> None:
        self._directory = directory
        self._name = name
        self._key = ec.generate_private_key(ec.SECP256R1())
        self.file = directory / f"{name}.pem"
        self.file.write_bytes(self._sign(name, self._key, (-10, 10)))

    def issue(self, name: str, days: tuple[int, int] = (-1, 1)) -> TlsConfig:
        """Write a key and a certificate whose validity begins and ends ``days`` from now."""
        key = ec.generate_private_key(ec.SECP256R1())
        cert_file = self._directory / f"{name}.pem"
        key_file = self._directory / f"{name}.key"
        cert_file.write_bytes(self._sign(name, key, days))
        key_file.touch(0o600)
        key_file.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
        return TlsConfig(ca_file=self.file, cert_file=cert_file, key_file=key_file)

    def _sign(self, name: str, key: ec.EllipticCurvePrivateKey, days: tuple[int, int]) -> bytes:
        first, last = (datetime.now(UTC) + timedelta(days=day) for day in days)
        return (
            x509.CertificateBuilder()
            .issuer_name(x509.Name.from_rfc4514_string(f"CN={self._name}"))
            .subject_name(x509.Name.from_rfc4514_string(f"CN={name}"))
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(first)
            .not_valid_after(last)
            .add_extension(x509.BasicConstraints(key is self._key, None), critical=True)
            .sign(self._key, hashes.SHA256())
            .public_bytes(Encoding.PEM)
        )


def invalid_certificates(site: Authority, directory: Path) -> dict[str, TlsConfig]:
    """Return certificates that trust ``site`` and that it rejects, by the words of the error."""
    foreign = Authority(directory, "elsewhere").issue("foreign")
    return {
        "expired": site.issue("expired", (-2, -1)),
        "not yet valid|bad certificate": site.issue("early", (1, 2)),
        "local issuer|unknown ca": foreign.model_copy(update={"ca_file": site.file}),
    }
