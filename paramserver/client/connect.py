"""The asynchronous client: connects to a running cluster and manages its tables."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np

from paramserver.base import MAX_MAP_LAG, PeerId, new_identity, to_scalar
from paramserver.client.checkpoints import wait_until_loaded
from paramserver.client.deltas.stream import takes_deltas
from paramserver.client.forwarding import ForwardingDialer
from paramserver.client.packing import pack, packed_fields, unpack
from paramserver.client.publishing import VersionWriter, await_version
from paramserver.client.results import PulledTable
from paramserver.client.retry import retry_until, wait_for_cluster
from paramserver.client.routing import Router, find_table
from paramserver.client.sparse import SparseTableClient, sparse_table_spec
from paramserver.client.statistics import refuse_statistics
from paramserver.client.table import TableClient
from paramserver.client.values import (
    check_path,
    concatenate,
    named_tuples_in,
    split_value,
    unflatten,
)
from paramserver.cluster import (
    ClusterMap,
    RemoteMap,
    SplitSpec,
    TableEntry,
    fetch_layout,
    join_spec,
    last_change,
    split_spec,
)
from paramserver.cluster.messages import AwaitRestore, CreateTable, DropTable, TablesChanged
from paramserver.config import (
    DEFAULT_ROW_SLICES,
    ClusterConfig,
    ClusterSecret,
    Compression,
    Keyring,
    Optimizer,
    PeerConfig,
    SparseOptimizer,
    SparseOptimizerName,
    TableSpec,
    TlsConfig,
    check_table_name,
    is_loopback,
    is_peer_address,
    load,
    parse_table_spec,
    read_default_secret,
)
from paramserver.errors import (
    DeadlineExceeded,
    NotReady,
    ParamserverError,
    RequestFailed,
    RolledBack,
    UnknownTable,
    UserError,
)
from paramserver.rpc import (
    ConnectionPool,
    CredentialNetwork,
    Identity,
    RequestMessage,
    TcpNetwork,
    idle_timeout_for,
)

log = logging.getLogger(__name__)

MAX_TIMEOUT = 86_400
"""The longest allowed client timeout, in seconds."""
ROLLBACK_FRACTION = 0.1
"""The fraction of the timeout that `Client.create_table` reserves for rolling back a failure."""


class Client:
    """An asynchronous connection to a cluster. Create one with `connect`.

    Each call retries failed requests until its timeout, and fails over to any peer that the client
    knows.
    """

    def __init__(
        self, cluster: str, pool: ConnectionPool, maps: RemoteMap, me: PeerId, timeout: float
    ) -> None:
        self._cluster = cluster
        self._pool = pool
        self._maps = maps
        self._me = me
        self._timeout = timeout

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._me} of cluster {self._cluster}: {self._maps!r}>"

    async def tables(self) -> dict[str, int]:
        """Return the number of elements in each table, by name. A sparse table is listed with 0."""
        await self.cluster_map()
        await self._wait_for_restore()
        return {name: entry.elements for name, entry in self._maps.view.map.tables.items()}

    async def open_table(self, name: str) -> TableClient:
        """Open an existing table. If the cluster is restoring it from a checkpoint, wait for that.

        Args:
            name: The table's name.

        Returns:
            A handle to the table.

        Raises:
            UnknownTable: There is no such table; the message lists the existing ones.
            BadCheckpoint: The table cannot be restored, because a stored file is damaged.
            UserError: It is a sparse table.
        """
        table = await self._open_any(name)
        if not table.router.entry.spec.size:
            raise UserError(f"table {name!r} is sparse: call open_sparse_table()")
        return table

    async def open_sparse_table(self, name: str) -> SparseTableClient:
        """Open an existing sparse table. Apart from the kind of table, it works like `open_table`."""
        table = await self._open_any(name)
        if table.router.entry.spec.size:
            raise UserError(f"table {name!r} is not sparse: call open_table()")
        return SparseTableClient(table)

    async def _open_any(self, name: str) -> TableClient:
        with contextlib.suppress(RolledBack):  # the map was from before a restart
            return await self._open_loaded(name)
        return await self._open_loaded(name)

    async def _open_loaded(self, name: str) -> TableClient:
        entry = await self._find(name)
        if entry.storage is not None:
            await wait_until_loaded(self._router(name, entry))
        return await self._open(name, entry)

    async def create_table(
        self,
        name: str,
        initial: object,
        *,
        statistics: object = None,
        optimizer: Optimizer | None = None,
        microbatches: int | None = None,
        versioned: bool = False,
        min_slice_bytes: int | None = None,
        exist_ok: bool = False,
    ) -> TableClient:
        """Create a table and set its initial weights.

        If the call fails without ``exist_ok``, the table is dropped again, provided the cluster is
        reachable and the client may drop tables. With ``exist_ok`` it is kept, because other clients
        may already be using it.

        Args:
            name: 1 to 200 letters, digits and ``. _ - : /``.
            initial: The initial weights: an array, or nested dicts, lists and tuples of arrays. Pulls
                return this structure, and gradients must match it; see `paramserver.client.values`.
            statistics: For a table of deltas, the initial running statistics, such as those of batch
                normalization. Deltas average them, because a sum could make a variance negative. The
                table's structure is then the pair ``(initial, statistics)``.
            optimizer: Applies pushed gradients. Defaults to plain SGD with learning rate 0.1. Omit it
                if you push deltas; see `TableClient.push_delta`.
            microbatches: If None, each push is applied as it arrives (ASP). Otherwise the table is
                synchronous (BSP): each update uses the mean gradient of this many
                `TableClient.push_microbatch` calls.
            versioned: If True, the table takes no gradients. A writer sets its weights
                with `TableClient.publish`, and ``initial`` is version 0, which fixes the dtypes.
            min_slice_bytes: The minimum size of a slice, by default 500 kB or more. Smaller slices
                spread a small table over more shards.
            exist_ok: Open the table if it exists with the same shapes and settings, so
                that several processes can share it. If you give no learning rate, the table keeps its
                own. Existing weights are never overwritten. If its creator has not set all weights
                within half the timeout, ``initial`` supplies the missing slices, or all of a
                versioned table.

        Returns:
            A handle to the table.

        Raises:
            UserError: An argument is invalid, or ``initial`` has running statistics; nothing was sent.
            NotReady: The cluster has no shard, or had no leader within the timeout.
            TableExists: The table exists and ``exist_ok`` is false, or its specification differs.
            ShardFull: The table does not fit in ``cluster.shard_memory``, beside the others.
            Rejected: The cluster has as many tables as it can have.

        Example:
            ```python
            table = await client.create_table(
                "model",
                {"w": numpy.zeros((64, 10)), "b": numpy.zeros(10)},
                optimizer=paramserver.Optimizer(name="adam", learning_rate=0.01),
                exist_ok=True,
            )
            ```
        """
        check_table_name(name)
        if not versioned:
            takes_gradients = optimizer is not None or microbatches is not None
            refuse_statistics(name, split_value(name, initial)[1], takes_gradients=takes_gradients)
        state = 0
        if statistics is not None:
            if optimizer is not None or microbatches is not None or versioned:
                raise UserError(
                    f"table {name!r} has statistics, which only deltas update: create it without "
                    "optimizer, microbatches and versioned"
                )
            state = sum(array.size for array in split_value(name, statistics)[1].values())
            initial = initial, statistics
        shapes, arrays = split_value(name, initial, exact=versioned)
        fields: dict[str, object] = {
            "state": state,
            "size": sum(array.size for array in arrays.values()),
            "shapes": shapes,
            "min_slice_bytes": min_slice_bytes,
        }
        if optimizer is not None:
            fields["optimizer"] = _with_default_rate(Optimizer, optimizer)
        if microbatches is not None:
            fields |= {"consistency": "bsp", "microbatches": microbatches}
        if versioned:
            if optimizer is not None or microbatches is not None:
                raise UserError(f"versioned table {name!r} takes no optimizer and no microbatches")
            fields |= {"consistency": "bsp", "combine": "publish"}
            spec = parse_table_spec(name, fields | packed_fields(name, shapes, arrays))
            value = unpack(spec, pack(name, initial, spec))
        else:
            spec = parse_table_spec(name, fields)
            if takes_deltas(spec):  # this costs nothing until a client sends a compressed request
                # A run uses two bits, but a client's last delta may be large and is never corrected.
                spec = parse_table_spec(name, fields | {"compression": Compression(codec="int4")})
            value = unflatten(spec, concatenate(name, arrays, spec))
        table = await self._create_or_roll_back(
            name, spec, value, exist_ok=exist_ok, any_rate=not _has_rate(optimizer)
        )
        table.named_tuples = named_tuples_in(initial)
        return table

    async def create_sparse_table(
        self,
        name: str,
        *,
        dim: int,
        optimizer: SparseOptimizer | SparseOptimizerName | None = None,
        init_scale: float = 0.01,
        seed: int = 0,
        admit_after: int = 1,
        max_candidates: int | None = None,
        expire_after: int | None = None,
        microbatches: int | None = None,
        slices: int = DEFAULT_ROW_SLICES,
        exist_ok: bool = False,
    ) -> SparseTableClient:
        """Create a table of rows that are addressed by any 64-bit id, and that grows as ids arrive.

        Args:
            name: 1 to 200 letters, digits and ``. _ - : /``.
            dim: The number of float32 weights in a row.
            optimizer: Applies pushed gradients: a `SparseOptimizer`, or the name of one. Defaults to
                AdaGrad with learning rate 0.1.
            init_scale: A new row's weights are drawn uniformly from ``[-init_scale, init_scale]``.
            seed: Together with a row's id, the seed determines the row's initial weights.
            admit_after: An id gets a row once this many pushes (in BSP, steps) have contained it.
                Until then it reads as zeros, and its gradients are dropped.
            max_candidates: The maximum number of ids that are counted toward ``admit_after``, by
                default about four million. Beyond that, the least recently pushed ids are forgotten.
            expire_after: Delete a row once this many pushes (in BSP, steps) have not contained its id.
            microbatches: If None, each push is applied as it arrives (ASP). Otherwise the table is
                synchronous (BSP); see `SparseTableClient.push_microbatch`.
            slices: The number of hash partitions, which limits the shards that can share the table. It
                cannot be changed later. Each adds a little time to every call.
            exist_ok: Open the table if it exists with the same settings. If you give no learning
                rate, the table keeps its own.

        Returns:
            A handle to the table.

        Raises:
            UserError: An argument is invalid; nothing was sent.
            NotReady: The cluster has no shard, or had no leader within the timeout.
            TableExists: The table exists and ``exist_ok`` is false, or its specification differs.

        Example:
            ```python
            rule = paramserver.SparseOptimizer(name="rowwise_adagrad", learning_rate=0.05)
            table = await client.create_sparse_table("users", dim=16, optimizer=rule, exist_ok=True)
            ```
        """
        rows = {
            "dim": dim,
            "optimizer": _with_default_rate(SparseOptimizer, optimizer),
            "init_scale": init_scale,
            "seed": seed,
            "admit_after": admit_after,
            "max_candidates": max_candidates,
            "expire_after": expire_after,
        }
        spec = sparse_table_spec(name, rows, slices, microbatches)
        empty = np.empty(0, np.float32)
        return SparseTableClient(
            await self._create_or_roll_back(
                name, spec, empty, exist_ok=exist_ok, any_rate=not _has_rate(optimizer)
            )
        )

    async def _create_or_roll_back(
        self, name: str, spec: TableSpec, value: object, *, exist_ok: bool, any_rate: bool
    ) -> TableClient:
        deadline = self._deadline()
        creation = 1 + secrets.randbelow((1 << 32) - 1)
        known = await self.cluster_map()
        cluster_id = known.cluster_id if known.founded else None
        split = split_spec(spec)
        message = CreateTable(
            name, split.spec.model_dump(mode="json"), exist_ok, creation, cluster_id, any_rate
        )
        if exist_ok:  # never roll back: another client may be using the table already
            with contextlib.suppress(UnknownTable):  # an exclusive creator has rolled it back
                return await self._create(message, split, value, deadline)
            return await self._create(message, split, value, self._deadline())
        try:
            return await self._create(
                message, split, value, deadline - ROLLBACK_FRACTION * self._timeout
            )
        except BaseException:
            # A slow upload may have outlasted the deadline.
            earliest = asyncio.get_running_loop().time() + ROLLBACK_FRACTION * self._timeout
            await self._roll_back(name, creation, max(deadline, earliest))
            raise

    async def _create(
        self, message: CreateTable, split: SplitSpec, initial: object, deadline: float
    ) -> TableClient:
        await self._ask_leader(message, deadline, [split.layout] if split.layout else [])
        entry = find_table(self._maps.view.map, message.name)
        if entry.creation == message.creation and entry.storage is None:
            log.warning(
                "table %r lives only in memory, and is lost when its shards stop: to keep tables, "
                "start the shards with cluster.storage",
                message.name,
            )
        if entry.creation != message.creation and entry.storage is not None:
            table = await self._open_any(message.name)
            stored = find_table(self._maps.view.map, message.name).storage
            if stored is not None and stored.segment:  # restored, so it has all its weights
                return table
        else:
            table = await self._open(message.name, entry, split)
        spec = table.router.entry.spec
        now = asyncio.get_running_loop().time
        if entry.creation != message.creation:
            # Give the creator half of the remaining time, then fill the slices that are still empty.
            with contextlib.suppress(DeadlineExceeded):
                wait = (deadline - now()) / 2
                if entry.spec.is_versioned:
                    if await await_version(table.router, 0, wait) is not None:
                        return table
                elif await table.pull_into(PulledTable(spec), step=None, timeout=wait):
                    return table
        if entry.spec.is_versioned:
            await VersionWriter().initialize(table.router, pack(table.name, initial, spec))
        else:
            await table.initialize(initial, timeout=deadline - now())
        return table

    async def _roll_back(self, name: str, creation: int, deadline: float) -> None:
        """Drop a table after a failed `create_table`, unless another request created it.

        ``creation`` is the random ID of the failed request. Errors are ignored, and the attempt ends
        at ``deadline``.
        """
        with contextlib.suppress(ParamserverError):
            await retry_until(self._maps, deadline, self._maps.refresh)
            entry = self._maps.view.map.tables.get(name)
            if entry is not None and entry.creation == creation:
                await self._drop(name, deadline)

    async def drop_table(self, name: str) -> None:
        """Delete a table, with its weights, optimizer state and checkpoints, for all clients.

        Args:
            name: The table's name.

        Raises:
            UnknownTable: There is no such table; the message lists the existing ones.
            Rejected: The table belongs to a run in progress.
            PermissionDenied: The client has a credential, and not the cluster's secret.
        """
        deadline = self._deadline()
        await self._find(name)
        await self._drop(name, deadline)

    async def _drop(self, name: str, deadline: float) -> None:
        known = self._maps.view.map
        message = DropTable(name, known.tables[name].attempt, last_change(known, name))
        await self._ask_leader(message, deadline)

    async def cluster_map(self) -> ClusterMap:
        """Fetch the current cluster map: the tables, and the peers that hold their slices."""
        await retry_until(self._maps, self._deadline(), self._maps.refresh)
        return self._maps.view.map

    async def _find(self, name: object) -> TableEntry:
        """Return a table's entry in the cluster map.

        If the table is missing, this first waits briefly for a newer map, and for tables to be restored
        from the storage.
        """
        if not isinstance(name, str):
            raise UserError(f"a table name must be a string, not {name!r:.50}")
        cluster_map = await self.cluster_map()
        if name not in cluster_map.tables:
            await self._maps.wait_for_newer(cluster_map.revision, MAX_MAP_LAG)
        if name not in self._maps.view.map.tables:
            await self._wait_for_restore()
        return find_table(self._maps.view.map, name)

    async def _wait_for_restore(self) -> None:
        """Wait until the leader has added the tables in ``cluster.storage`` to the cluster map."""
        if not self._maps.view.map.restored:
            await self._ask_leader(AwaitRestore(), self._deadline())

    def _router(self, name: str, entry: TableEntry) -> Router:
        return Router(self._pool, self._maps, name, entry.attempt, timeout=self._timeout)

    async def _open(
        self, name: str, entry: TableEntry, own: SplitSpec | None = None
    ) -> TableClient:
        """Create a handle to a table. Its layout is fetched, unless the map or ``own`` has it.

        Each handle numbers its pushes separately, so each gets a worker identity of its own. Otherwise
        the shards would mistake one handle's pushes for retries of another's.
        """
        router = self._router(name, entry)

        def fetch(timeout: float) -> Awaitable[bytes]:
            _ = router.entry  # raises if the table is gone
            return fetch_layout(self._pool, self._maps.view.map, name, timeout)

        if entry.layout is not None:
            if own is not None and own.ref == entry.layout:
                layout = own.layout
            else:
                errors = RequestFailed, NotReady
                layout = await retry_until(self._maps, self._deadline(), fetch, errors)
            router = replace(router, spec=join_spec(name, dict(entry.spec), layout))
        # Only a loopback address shows, without a DNS lookup, that a peer is on this machine.
        hosts = (member.host for member in self._maps.view.map.members)
        host = next(filter(is_loopback, hosts), "")
        return TableClient(router, new_identity(self._me.name), host)

    async def _ask_leader(
        self, message: RequestMessage[TablesChanged], deadline: float, body: Sequence[bytes] = ()
    ) -> None:
        """Send the leader a request about tables, and wait for the cluster map that reflects it."""
        loop = asyncio.get_running_loop()
        changed = await retry_until(
            self._maps,
            deadline,
            lambda remaining: self._maps.request(message, remaining, body),
            (RequestFailed, NotReady),
        )
        version = changed.version
        if not await self._maps.wait_until(lambda m: m.has_seen(version), deadline - loop.time()):
            raise DeadlineExceeded(
                f"the tables were changed in cluster map {version.revision}, but no peer has sent "
                f"that map yet: {self._maps!r}"
            )

    def _deadline(self) -> float:
        return asyncio.get_running_loop().time() + self._timeout


def _with_default_rate(kind: type[Optimizer | SparseOptimizer], optimizer: object) -> object:
    """Give an optimizer, its name or a dict of its settings the default rate of ``kind(...)``."""
    if isinstance(optimizer, str) and kind is SparseOptimizer:
        optimizer = {"name": optimizer}
    if isinstance(optimizer, kind) and not _has_rate(optimizer):  # as from `model_validate`
        optimizer = optimizer.model_dump(exclude_unset=True)
    return kind.with_default_rate(optimizer) if isinstance(optimizer, dict) else optimizer


def _has_rate(optimizer: object) -> bool:
    """Return True if the user has stated a learning rate in the argument ``optimizer``."""
    if isinstance(optimizer, Optimizer | SparseOptimizer):
        return "learning_rate" in optimizer.model_fields_set
    return isinstance(optimizer, dict) and "learning_rate" in optimizer


@contextlib.asynccontextmanager
async def connect(
    address: str | None = None,
    *,
    zookeeper: str | None = None,
    config: str | Path | None = None,
    cluster: str | None = None,
    secret_file: str | Path | None = None,
    credential_file: str | Path | None = None,
    tls: Mapping[str, str | Path] | None = None,
    timeout: float = 10.0,
) -> AsyncIterator[Client]:
    """Connect to a cluster through any of its peers or through ZooKeeper.

    Args:
        address: A peer's ``host:port``, or several separated by commas.
        zookeeper: Instead of ``address``, the cluster's ensemble, as ``host:port,host:port/path``. The
            client then finds the cluster even if all peers that it knew have been replaced.
        config: The peers' configuration file. With it or with ``zookeeper``, that file and the
            environment supply the ensemble, the cluster's name, its secret and its certificates, unless
            other arguments do.
        cluster: The cluster's name (``cluster.name``); by default "local".
        secret_file: The file with the cluster's secret, or "" for none. If the cluster is not on
            loopback, it defaults to the file that ``paramserver start`` wrote, if it is in the home
            directory.
        credential_file: In place of the secret, a file from ``paramserver credential``. Calls that
            its access role does not permit raise `PermissionDenied`.
        tls: Your own certificates, if the cluster uses them: the paths ``ca_file``, ``cert_file``
            and ``key_file``, as in ``cluster.tls``. ``secret_file`` then has no default.
        timeout: Seconds that a call may go without progress before it fails, and for which
            connecting waits for a cluster that is still starting.

    Yields:
        The client. It is closed when the ``async with`` block ends.

    Raises:
        UserError: The address, secret file, credential file, certificates or timeout is invalid.
        Unreachable: No peer has responded at ``address`` within the timeout.
        NotReady: ZooKeeper is unreachable, or knows no peer of this cluster.
        AuthenticationFailed: The cluster has a different name, secret or certificate authority.
        VersionMismatch: The cluster's release has another protocol than this client's.
        PermissionDenied: The cluster does not accept the credential, which may have expired.

    Example:
        ```python
        async with paramserver.connect("127.0.0.1:7000") as client:
            table = await client.create_table("weights", numpy.zeros(10), exist_ok=True)
            weights = await table.pull()
            await table.push(gradient)
        ```
    """
    timeout = to_scalar(timeout)
    if not isinstance(timeout, int | float) or not 0 < timeout <= MAX_TIMEOUT:
        raise UserError(
            f"timeout must be a positive number of seconds up to {MAX_TIMEOUT:,}, not {timeout!r:.50}"
        )
    if credential_file is not None and secret_file:
        raise UserError("pass either secret_file or credential_file, not both")
    if address is not None and zookeeper is not None:
        raise UserError("pass either an address or zookeeper=, not both")
    certificates = _tls_config(tls or {})
    discover = None
    if zookeeper is not None or config is not None:
        settings = _load_cluster(config, zookeeper, cluster)
        cluster = settings.name
        certificates = settings.tls if tls is None else certificates
        if secret_file is None:
            secret_file = (
                "" if settings.insecure and not settings.secret_file else settings.secret_file
            )
        if address is None and settings.zookeeper.address is not None:
            discover = partial(_discover_peers, settings.model_copy(update={"timeout": timeout}))
    cluster = "local" if cluster is None else cluster

    async def attempt() -> Client:
        # A cluster that is starting has yet to register its peers, and to write its secret.
        addresses = await discover() if discover is not None else _split_addresses(address)
        secret: ClusterSecret | Path
        if credential_file is not None:
            secret = check_path("credential_file", credential_file)
        elif secret_file is None and not certificates.enabled:
            secret = read_default_secret(cluster, addresses)
        else:
            secret = Keyring(check_path("secret_file", secret_file)) if secret_file else b""
        opening = open_client(
            Client,
            addresses,
            cluster=cluster,
            secret=secret,
            tls=certificates,
            timeout=timeout,
            discover=discover,
        )
        return await stack.enter_async_context(opening)

    async with contextlib.AsyncExitStack() as stack:
        yield await wait_for_cluster(attempt, timeout)


def _split_addresses(address: str | None) -> list[str]:
    """Return the peers in the argument ``address`` of `connect`, or raise `UserError`."""
    if address is None:
        raise UserError(
            "no cluster to connect to: pass a peer's host:port or zookeeper=, or set "
            "cluster.zookeeper.address in the file that you pass as config="
        )
    addresses = [peer.strip() for peer in str(address).split(",")]
    for peer in addresses:
        if not is_peer_address(peer):
            raise UserError(
                f"invalid address {peer!r:.80}: write host:port, such as 127.0.0.1:7000, or pass "
                "zookeeper="
            )
    return addresses


def _load_cluster(
    config: str | Path | None, zookeeper: str | None, name: str | None
) -> ClusterConfig:
    """Return the peers' settings, from a file, the environment and the arguments of `connect`."""
    file = None if config is None else check_path("config", config)
    flags = {"cluster.zookeeper.address": zookeeper, "cluster.name": name}
    return load(PeerConfig, peer_file=file, flags=flags).config.cluster


async def _discover_peers(cluster: ClusterConfig) -> list[str]:
    """Return the addresses of the members that a cluster's ZooKeeper knows."""
    from paramserver.client.run_config import list_members  # slow to import

    return [member.address for member in await list_members(cluster, None, b"")]


def _tls_config(files: Mapping[str, str | Path]) -> TlsConfig:
    try:
        return TlsConfig.model_validate(dict(files))
    except TypeError, ValueError:
        raise UserError("tls must be a dict of the paths ca_file, cert_file and key_file") from None


@contextlib.asynccontextmanager
async def open_client[AnyClient: Client](
    client_class: type[AnyClient],
    addresses: Sequence[str],
    *,
    cluster: str,
    secret: ClusterSecret | Path,
    timeout: float,
    tls: TlsConfig | None = None,
    discover: Callable[[], Awaitable[Sequence[str]]] | None = None,
) -> AsyncIterator[AnyClient]:
    """Like `connect`, but for any `Client` subclass, and with already validated arguments.

    Args:
        client_class: The class of the client to create.
        addresses: The addresses of one or more peers.
        cluster: The cluster's name.
        secret: The cluster's secret, which is empty if it has none, or the path of a credential file.
        timeout: Seconds that a call may go without progress.
        tls: The site's certificates, if the cluster uses them.
        discover: See `RemoteMap`.
    """
    me = new_identity(None)
    identity = Identity(cluster, me.name, me.incarnation, "client")
    idle_timeout = idle_timeout_for(timeout)
    network: TcpNetwork
    if isinstance(secret, Path):
        network = CredentialNetwork(identity, secret, tls, idle_timeout=idle_timeout)
    else:
        network = TcpNetwork(identity, secret, tls, idle_timeout=idle_timeout)
    given = addresses if discover is None else ()
    pool = ConnectionPool(ForwardingDialer(network, given, lambda: maps.view.map.members))
    maps: RemoteMap = RemoteMap(pool, addresses, discover)
    try:
        await maps.refresh(timeout)
        yield client_class(cluster, pool, maps, me, timeout)
    finally:
        await maps.close()
        await pool.close()
