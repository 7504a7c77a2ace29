"""What a launcher tells a peer: the cluster's secret and address.

Arguments and environment variables would expose the secret to other processes and to the cluster
manager's logs. It therefore travels through a pipe (`paramserver.launch.lifeline`) or a private
file.
"""

from __future__ import annotations

import json
import os
from dataclasses import dataclass, field
from pathlib import Path

from paramserver import __version__
from paramserver.config import ClusterSecret, Keyring, accepted_secrets, read_private_file
from paramserver.errors import NotReady, VersionMismatch


@dataclass(frozen=True)
class BootstrapInfo:
    """What a peer needs to join its driver.

    Attributes:
        secret: The cluster's secret. Of a keyring, the peer gets the secrets that it has when this is
            encoded, and then follows the same file.
        join: The driver's ``host:port``.
        remote: True if a cluster manager started the peer. The peer then listens on the interface that
            reaches the driver, and exits when the driver is gone.
        tunneled: True if no other peer reaches this one, so that it cannot be a shard. If ``join`` is
            on loopback, it is a tunnel's end, and the peer reaches all others through the driver.
        version: The driver's version of this package.
    """

    secret: ClusterSecret = field(repr=False)
    join: str
    remote: bool = False
    tunneled: bool = False
    version: str = __version__

    def encode(self) -> bytes:
        """Encode as one JSON line."""
        secrets = [one.hex() for one in accepted_secrets(self.secret)]
        path = str(self.secret.path) if isinstance(self.secret, Keyring) else None
        return json.dumps({**vars(self), "secret": [path, *secrets]}).encode() + b"\n"

    @classmethod
    def decode(cls, line: bytes, source: str) -> BootstrapInfo:
        """Decode the output of `encode`; ``source`` says where it is from, for error messages.

        Raises:
            VersionMismatch: The driver has another version.
            NotReady: The line is not an encoded `BootstrapInfo`.
        """
        try:
            values = json.loads(line)
            if (version := values["version"]) != __version__:
                raise VersionMismatch(
                    f"this machine has paramserver {__version__} and the driver has {version}: "
                    "install the same version on every machine"
                )
            path, *encoded = values.pop("secret")
            primary, *others = map(bytes.fromhex, encoded)
            return cls(Keyring(Path(path), [primary, *others]) if path else primary, **values)
        except (ValueError, TypeError, KeyError) as error:
            raise NotReady(f"invalid data {source} is internal to `paramserver train`") from error

    def write(self, path: Path) -> None:
        """Create a file that only its owner can read, for a peer's option ``--bootstrap``."""
        path.unlink(missing_ok=True)
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            file.write(self.encode())

    @classmethod
    def read(cls, path: Path) -> BootstrapInfo:
        """Read a cluster's address and secret from a private file that `write` created."""
        return cls.decode(read_private_file(path, "--bootstrap"), f"in {path}: --bootstrap")
