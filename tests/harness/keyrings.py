"""Secret files in the phases of a rotation, and credentials."""

from collections.abc import Sequence
from pathlib import Path

from paramserver.config.access import AccessRole, ClientCredential, Grant
from paramserver.config.keyring import Keyring
from paramserver.rpc.tcp.tls.certificates import issue_credential

OLD = b"0ld5ec2e7" * 7
NEW = b"4e35ec2e7" * 7
PHASES = (OLD,), (OLD, NEW), (NEW, OLD), (NEW,)


def write_secrets(path: Path, secrets: Sequence[bytes]) -> None:
    """Replace a secret file atomically."""
    staged = path.with_suffix(".new")
    staged.touch(0o600)
    staged.write_bytes(b"\n".join(secrets) + b"\n")
    staged.replace(path)


def new_keyring(path: Path, secrets: Sequence[bytes]) -> Keyring:
    """Write a secret file, and return its keyring."""
    write_secrets(path, secrets)
    return Keyring(path)


def new_credential(
    role: AccessRole, secrets: Sequence[bytes], cluster: str, expires: int = 1 << 35
) -> ClientCredential:
    """Issue a credential, which by default outlasts any test."""
    return issue_credential(secrets, cluster, Grant("guest", role, expires))
