"""The ZooKeeper backend: a session that can connect to any server of an ensemble."""

from __future__ import annotations

import asyncio
import logging
import random
import ssl
import time
from dataclasses import KW_ONLY, dataclass
from pathlib import Path

from paramserver.base import Clock, connect_to, regular_file_size
from paramserver.config import (
    ClusterConfig,
    EnsembleAddress,
    ZooKeeperConfig,
    parse_address,
    read_private_file,
)
from paramserver.coordination.store.interface import StoreLink
from paramserver.coordination.store.session import CoordinationStore
from paramserver.coordination.store.zookeeper import (
    CLOSE_CAUSES,
    ZooKeeperCredentials,
    ZooKeeperLink,
)
from paramserver.coordination.store.zookeeper_connection import SessionRecord
from paramserver.errors import ConfigurationError, Unreachable

log = logging.getLogger(__name__)


@dataclass(eq=False, repr=False)
class EnsembleDialer:
    """Connects one session to the servers of a ZooKeeper ensemble, in round-robin order."""

    address: EnsembleAddress
    _: KW_ONLY
    session_timeout: float
    credentials: ZooKeeperCredentials | None = None
    tls: ssl.SSLContext | None = None
    create_chroot: bool = True
    clock: Clock = time.monotonic

    def __post_init__(self) -> None:
        self.record = SessionRecord()
        self._next = random.randrange(len(self.address.hosts))  # spreads a cluster over the servers

    async def dial(self, seconds: float) -> StoreLink:
        """Connect to the next reachable server, trying each once within ``seconds`` in total.

        Raises:
            Unreachable: No server accepted the connection.
        """
        self._reset_zxid_if_rebuilt()
        hosts = self.address.hosts
        why = "none was tried"
        deadline = self.clock() + seconds
        for tried in range(len(hosts)):
            host, port = hosts[self._next % len(hosts)]
            self._next += 1
            share = (deadline - self.clock()) / (len(hosts) - tried)
            try:
                reader, writer = await self._connect(host, port, max(share, 0.001))
            except (OSError, UnicodeError) as error:
                why = f"{host}:{port}: {getattr(error, 'strerror', None) or error}"
                if isinstance(error, TimeoutError):
                    why = f"{host}:{port}: no connection within {share:.1f} s"
                elif isinstance(error, ConnectionResetError | BrokenPipeError):
                    why = f"{host}:{port} has reset the connection, {CLOSE_CAUSES}"
                self.record.refused.pop(f"{host}:{port}", None)
                continue
            return ZooKeeperLink(
                reader,
                writer,
                f"{host}:{port}",
                self.address.chroot,
                self.record,
                self.credentials,
                create_chroot=self.create_chroot,
            )
        raise Unreachable(f"ZooKeeper is unreachable ({why})")

    async def _connect(
        self, host: str, port: int, timeout: float
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        async with asyncio.timeout(timeout):
            connected = await connect_to(host, port, timeout=timeout)
            name = host if self.tls is not None else None
            return await asyncio.open_connection(sock=connected, ssl=self.tls, server_hostname=name)

    def _reset_zxid_if_rebuilt(self) -> None:
        """Reset the last seen zxid if all servers rejected the session for two session timeouts.

        A server closes the connection of a client whose zxid is ahead of its own. One server may
        just be lagging; if all of them stay behind, the ensemble was rebuilt and lost its data.
        """
        record = self.record
        now = asyncio.get_running_loop().time()
        since = record.refused.values()
        all_rejected = len(since) == len(self.address.hosts)
        if record.zxid and all_rejected and now - max(since) > 2 * self.session_timeout:
            log.warning(
                "ZooKeeper %s lost acknowledged transactions: keep the peers running, so that they "
                "restore the cluster map",
                self.address,
            )
            record.zxid = 0
            record.refused.clear()


async def open_zookeeper(
    cluster: ClusterConfig,
    *,
    timeout: float,
    create_chroot: bool = True,
    clock: Clock = time.monotonic,
) -> CoordinationStore:
    """Open a session with the ZooKeeper ensemble configured in ``cluster.zookeeper``.

    Args:
        cluster: The session timeout and the ZooKeeper configuration.
        timeout: Seconds to keep trying to connect.
        create_chroot: Create the address's chroot path if it is missing.
        clock: Monotonic time source, in seconds.

    Raises:
        Unavailable: No server was reachable.
        AuthenticationFailed: The ensemble rejected the credentials.
        ConfigurationError: A credentials or certificate file is missing or invalid.
    """
    config = cluster.zookeeper
    assert config.address is not None
    address = parse_address(config.address)
    ensemble = EnsembleDialer(
        address,
        session_timeout=cluster.session_timeout,
        credentials=_credentials(config.auth_file) if config.auth_file is not None else None,
        tls=_tls(config) if config.tls else None,
        create_chroot=create_chroot,
        clock=clock,
    )
    store = CoordinationStore(
        ensemble.dial,
        f"ZooKeeper {address}",
        session_timeout=cluster.session_timeout,
        clock=clock,
        single=False,
    )
    await store.open(timeout)
    return store


def _credentials(path: Path) -> ZooKeeperCredentials:
    key = "cluster.zookeeper.auth_file"
    secret = read_private_file(path, key)
    user, colon, password = secret.partition(b":")
    if not (user and colon and password):
        raise ConfigurationError(f"{key}: {path}: must contain user:password")
    return ZooKeeperCredentials("digest", secret)


def _tls(config: ZooKeeperConfig) -> ssl.SSLContext:
    for key in ("ca_file", "cert_file", "key_file"):
        if (path := getattr(config, key)) is not None:
            try:
                regular_file_size(path)
            except OSError as error:
                raise ConfigurationError(
                    f"cluster.zookeeper.{key}: {path}: {error.strerror}"
                ) from error
    try:
        context = ssl.create_default_context(cafile=config.ca_file)
        if config.cert_file is not None:
            # Without a password OpenSSL would prompt on the terminal for an encrypted key.
            context.load_cert_chain(config.cert_file, config.key_file, password="")
    except OSError as error:  # includes ssl.SSLError
        raise ConfigurationError(f"cluster.zookeeper: {error.strerror or error}") from error
    return context
