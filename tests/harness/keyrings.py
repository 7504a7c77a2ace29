"""Secret files in the phases of a rotation."""

from collections.abc import Sequence
from pathlib import Path

from paramserver.config.keyring import Keyring

OLD, NEW = b"0ld5ec2e7" * 7, b"4e35ec2e7" * 7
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
