"""The schema of a peer's configuration: the sections ``cluster``, ``device`` and ``status``.

Sections are immutable, reject unknown keys, and are strictly typed: the string "3" is not a number.
Strings from the environment and the command line are parsed first, by `paramserver.config.fields`. A
recipe has these three sections and more; see `nodes.builtin.recipe.config`.
"""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Annotated

from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    Strict,
    model_validator,
)
from pydantic_core import PydanticCustomError

from paramserver.base import (
    FAILURE_TIMEOUT,
    MIN_FAILURE_TIMEOUT,
    MIN_TIMEOUT,
    SESSION_TIMEOUT,
    SESSION_TIMEOUT_FRACTION,
    secret_file_name,
)
from paramserver.config.address import is_loopback, parse_address, split_advertised
from paramserver.config.spec.rates import MAX_SAFE_INTEGER
from paramserver.config.spec.slicing import MAX_SLICE_BYTES, MIN_SLICE_BYTES
from paramserver_kernels.device.target_cpu import validate_cpu_name
from paramserver_kernels.errors import DeviceError

PositiveInt = Annotated[int, Field(gt=0, le=MAX_SAFE_INTEGER)]
Seconds = Annotated[float, Field(gt=0)]
Port = Annotated[int, Field(ge=0, le=65535)]
Text = Annotated[str, Field(min_length=1)]
Label = Annotated[str, Field(pattern=r"^[A-Za-z0-9._-]{1,64}$")]

MAX_MICROBATCHES = 65536
DEFAULT_TIMEOUT = 10.0
_SIZE = re.compile(r"(\d+(?:\.\d+)?) ?([kmgt])(i?b?)", re.IGNORECASE)
_CREDENTIALS = re.compile(r"\w+:/+([^/]*:|.*[?&](sig|X-Amz-\w+|AWSAccessKeyId|X-Goog-\w+)=)")


def field_error(key: str, text: str) -> PydanticCustomError:
    """Return an error for a section's validator to raise about one ``key`` of the section.

    A plain ValueError would name only the section.
    """
    return PydanticCustomError("field_error", "{text}", {"key": key, "text": text})


def expand_path(path: str | Path) -> Path:
    """Expand a leading ``~`` in a path to the home directory.

    Raises:
        ValueError: The home directory is unknown, or the path is not a valid file name.
    """
    if b"\0" in os.fsencode(path):  # itself raises ValueError for a lone surrogate
        raise ValueError(f"{str(path)!r}: not a valid file name")
    try:
        return Path(path).expanduser()
    except RuntimeError:
        raise ValueError(
            f"{path}: cannot expand ~, the home directory is unknown: use an absolute path"
        ) from None


def _expand(value: object) -> object:
    # A string again: when it validates JSON, pydantic rejects a `Path`.
    return str(expand_path(value)) if isinstance(value, str) and value else value


def parse_size(value: object) -> object:
    """Convert a size such as "4G" to bytes. Units are binary, as in Slurm and Spark."""
    if not isinstance(value, str):
        return value
    if (match := _SIZE.fullmatch(value.strip())) is not None:
        return int(float(match[1]) * 1024 ** ("kmgt".index(match[2].lower()) + 1))
    if value.isdecimal():
        return int(value)
    raise ValueError(f"{value!r} is not a size such as 512M or 4G")


def _without_brackets(host: str) -> str:
    """Strip the brackets from an IPv6 address, as the socket API requires."""
    return host[1:-1] if host.startswith("[") and host.endswith("]") else host


def _check_advertised(address: str) -> str:
    split_advertised(address)
    return _without_brackets(address)


def reject_credentials(location: str) -> str:
    """Return a path or URL unchanged, unless it is a URL with a password or a signature.

    Raises:
        ValueError: The URL has credentials, which would be stored with every run. The message does
            not quote the URL.
    """
    if _CREDENTIALS.match(location):
        raise ValueError(
            "a URL must have the form s3://BUCKET/KEY: put credentials and the server's address "
            "into the environment, as in AWS_SECRET_ACCESS_KEY and AWS_ENDPOINT_URL"
        )
    return location


Host = Annotated[Text, AfterValidator(_without_brackets)]
FilePath = Annotated[Path, Strict(False), BeforeValidator(_expand)]


class Section(BaseModel):
    """The base of configuration sections: immutable, strictly typed, and rejects unknown keys."""

    model_config = ConfigDict(
        frozen=True, extra="forbid", strict=True, allow_inf_nan=False, defer_build=True
    )

    def _set_default(self, key: str, value: object) -> None:
        """Set a default that depends on other keys, unless the user set ``key`` explicitly."""
        if key not in self.model_fields_set:
            self.__dict__[key] = value


def _check_ensemble(value: object) -> object:
    if isinstance(value, str):
        parse_address(value)
    return value


class ZooKeeperConfig(Section):
    """The section ``cluster.zookeeper``: the ZooKeeper ensemble that coordinates the peers.

    Attributes:
        address: A ZooKeeper connection string, ``host:port,host:port/path``. If None, the cluster
            uses its embedded coordinator.
        auth_file: A file with ``user:password`` for digest authentication, so that other users cannot
            read or change the cluster's znodes.
        tls: Whether to encrypt the connection. Defaults to true if any of the files below is given.
        ca_file: The CA certificates to trust instead of the system's.
        cert_file: This peer's client certificate.
        key_file: The private key of ``cert_file``.
    """

    address: Annotated[Text, BeforeValidator(_check_ensemble)] | None = None
    auth_file: FilePath | None = None
    tls: bool = False
    ca_file: FilePath | None = None
    cert_file: FilePath | None = None
    key_file: FilePath | None = None

    @model_validator(mode="after")
    def _check(self) -> ZooKeeperConfig:
        for key in ("ca_file", "cert_file", "key_file"):
            if getattr(self, key) is not None:
                self._set_default("tls", True)
                if not self.tls:
                    raise field_error(
                        "tls", f"must be true with {key}: without tls nothing is encrypted"
                    )
        if self.key_file is not None and self.cert_file is None:
            raise field_error("key_file", "requires cert_file: set both")
        return self


class TlsConfig(Section):
    """The section ``cluster.tls``: your own certificates for peers and clients, in PEM files.

    Set all three keys or none. Without them, certificates are derived from the cluster's secret.
    Renewed files are used for new connections without a restart.

    Attributes:
        ca_file: The CA certificates to trust. Everyone with a certificate from them is admitted,
            unless ``cluster.secret_file`` is set too; host names are not checked.
        cert_file: This process's certificate, followed by any intermediate ones. A peer's must be
            valid for both server and client authentication.
        key_file: The unencrypted private key of ``cert_file``, in a private file.
    """

    ca_file: FilePath | None = None
    cert_file: FilePath | None = None
    key_file: FilePath | None = None

    @model_validator(mode="after")
    def _check(self) -> TlsConfig:
        given = [key for key, path in self if path is not None]
        if 0 < len(given) < 3:
            raise field_error(given[0], "is not enough: set ca_file, cert_file and key_file")
        return self

    @property
    def enabled(self) -> bool:
        """True if the user has configured their own TLS certificate files."""
        return self.ca_file is not None


class ClusterConfig(Section):
    """The section ``cluster``: topology, networking and timeouts. Times are in seconds.

    Attributes:
        name: The cluster's name; peers and clients must agree on it.
        zookeeper: The ZooKeeper ensemble that coordinates the peers.
        host: The address to listen on. Anything but loopback requires a secret, ``tls`` or
            ``insecure``.
        port: The port to listen on; 0 picks a free port.
        advertise: The name or IP address at which peers and clients connect to this peer. Defaults to
            ``host`` or, if that means all interfaces, to the IP address that reaches the coordinator.
            If another port leads to ``port``, as with ``docker -p`` or ``ssh -L``, write ``host:port``,
            or ``[host]:port`` for IPv6.
        secret_file: A private file with the shared secret, at least 32 random bytes, that
            authenticates peers and clients and encrypts their traffic. Beyond loopback and without
            ``tls``, it defaults to ``~/.paramserver-NAME.secret``, which ``start`` creates when it
            starts the cluster NAME. During a rotation it has several secrets, one per line: the
            first is used, and all are accepted. Running processes follow its changes.
        replicas: The number of replicas of each slice, each on a different peer.
        storage: A folder that all shards share, or an object store URL such as ``s3://bucket/prefix``,
            for the cluster's durable state. Initialize it once with ``paramserver storage init``.
            The cluster writes under ``STORAGE/NAME``. Set it on
            every shard of a standing cluster, or on none; peers that ``train`` starts ignore it.
            Without it, ``start --embedded`` on a fixed loopback port keeps the cluster's tables in a
            private folder under ``$XDG_STATE_HOME``. With ":memory:", nothing is stored.
        peers: The number of peers to start, each both a shard and a worker. A script's peer is two
            processes. Unless ``workers`` is given, a local run of a recipe chooses the number that
            suits its model and the machine, and any other run starts 2.
        shards: The number of dedicated local shards. Requires ``workers``, and then defaults to 1.
        workers: The number of dedicated local workers.
        min_workers: The number of workers that a run on an existing cluster waits for before it
            starts. A script also waits for all workers that it launches itself.
        min_auto_peers: The fewest peers that a local run of a recipe chooses for itself, and keeps
            in use. With 2, it trains on when a peer dies, instead of restarting from a checkpoint.
        placement_group: A label for shards that are well connected with each other; not a failure
            domain. All replicas stay in the group with the most hosts as long as that group is large
            enough. Shards without a label form a group too, so it is enough to label the shard that is
            behind a slow link.
        min_slice_bytes: The minimum size of a slice of a new run's weights, from 4 KiB to 4 MiB;
            by default, the slices follow the model's size and the number of hosts.
        min_in_use: The fewest workers that a run keeps in use, even if it would be faster with more
            spares. With 2 or more, it also keeps two hosts. Defaults to the largest of ``peers``,
            ``workers``, ``replicas`` and ``min_workers`` that you have set, or else to 1. For a
            script with local steps, the default is always 1.
        max_workers: The most workers that a run gets. A run that starts its own peers requests this
            many, begins as soon as ``peers`` or ``workers`` of them are ready, and grows as the others
            arrive; ``--peers 2:8`` sets both keys. On a standing cluster the default is no limit.
        shard_memory: The memory that a shard offers for slices, in bytes or with a binary unit: "4G". A
            run that would exceed it is queued. Defaults to 80 % of the machine's or container's memory.
        timeout: How long a request may go without progress.
        recovery_timeout: How long a run survives without workers, or while it is unreachable; and
            how long ``start`` and ``worker`` wait for their coordinator.
        progress_timeout: How long a worker may spend in a script's own code, in a compiler or in one
            call of its device. It is then restarted, and a second expiry at that place stops the run.
        pause_timeout: How long a standing cluster keeps the state of a detached run whose driver is
            gone. The run is paused until a shard has started another driver.
        session_timeout: How long the coordinator keeps a silent peer's session. Defaults to 4, or to
            0.4 times ``timeout`` if that is less.
        failure_timeout: How long a peer, or a link between two shards, may be silent before its
            replicas are replaced; at least 1. Raise it if the network or the machines pause for
            longer. The defaults of ``session_timeout`` and ``timeout`` then grow in proportion.
        tls: Your own certificates, instead of the secret or in addition to it.
        insecure: Whether to allow unencrypted connections from other machines if there is no
            secret, and to ignore the default ``secret_file``.
        shared_cache: A directory or an object store URL that the driver and the workers can reach.
            `train` copies its prepared data there, and workers then fetch it from there instead of
            from the driver. A worker's own setting overrides the run's.
        checkpoint_interval: With ``storage``, how often a table that has changed is checkpointed.
        restore_delay: With ``storage``, how long a cluster that has fewer shards than a table had
            waits for the next shard to join before it restores the table.
        generation: Increase this after wiping the coordinator, so that leader terms keep increasing.
    """

    name: Label = "local"
    peers: Annotated[int, Field(gt=0, le=1024)] | None = None
    min_auto_peers: Annotated[int, Field(gt=0, le=1024)] = 1
    shards: Annotated[int, Field(gt=0, le=1024)] | None = None
    workers: Annotated[int, Field(gt=0, le=1024)] | None = None
    replicas: PositiveInt = 2
    placement_group: Label | None = None
    min_slice_bytes: Annotated[int, Field(ge=MIN_SLICE_BYTES, le=MAX_SLICE_BYTES)] | None = None
    min_workers: PositiveInt = 1
    min_in_use: PositiveInt = 1
    max_workers: PositiveInt | None = None
    shard_memory: Annotated[PositiveInt, BeforeValidator(parse_size)] | None = None
    timeout: Seconds = DEFAULT_TIMEOUT
    recovery_timeout: Seconds = 60.0
    progress_timeout: Annotated[Seconds, Field(le=1e9)] = 1800.0  # more would overflow a timer
    pause_timeout: Seconds = 900.0
    session_timeout: Seconds = SESSION_TIMEOUT
    failure_timeout: Annotated[Seconds, Field(ge=MIN_FAILURE_TIMEOUT)] = FAILURE_TIMEOUT
    host: Host = "127.0.0.1"
    port: Port = 0
    advertise: Annotated[Text, AfterValidator(_check_advertised)] | None = None
    secret_file: FilePath | None = None
    tls: TlsConfig = Field(default_factory=TlsConfig)
    insecure: bool = False
    shared_cache: Annotated[Text, AfterValidator(reject_credentials)] | None = None
    storage: Annotated[Text, AfterValidator(reject_credentials)] | None = None
    checkpoint_interval: Seconds = 60.0
    restore_delay: Annotated[float, Field(ge=0)] = 3.0
    zookeeper: ZooKeeperConfig = Field(default_factory=ZooKeeperConfig)
    generation: PositiveInt = 1

    @model_validator(mode="after")
    def _check(self) -> ClusterConfig:
        # Stored settings cannot tell the user's number of peers from one that the run has chosen.
        asked = self.worker_count if self.has_counts else 1
        replicas = self.replicas if "replicas" in self.model_fields_set else 1
        self._set_default("min_in_use", max(asked, replicas, self.min_workers))
        if self.peers is None and self.shards is None and self.workers is None:
            self.__dict__["peers"] = 2
        scale = max(self.failure_timeout / FAILURE_TIMEOUT, 1.0)
        self._set_default("timeout", max(scale * DEFAULT_TIMEOUT, self.session_timeout))
        self._set_default(
            "session_timeout", min(scale * SESSION_TIMEOUT, SESSION_TIMEOUT_FRACTION * self.timeout)
        )
        if self.peers is not None and (self.shards is not None or self.workers is not None):
            raise field_error("peers", "set either peers, or shards and workers, not both")
        if self.workers is not None and self.shards is None:
            self.__dict__["shards"] = 1
        if self.workers is None and self.shards is not None:
            raise field_error("shards", "requires cluster.workers: set both")
        if self.max_workers is not None and self.max_workers < self.min_workers:
            raise field_error(
                "max_workers", f"must be at least cluster.min_workers ({self.min_workers})"
            )
        if self.timeout < MIN_TIMEOUT:
            raise field_error("timeout", f"must be at least {MIN_TIMEOUT}, not {self.timeout:g}")
        if self.session_timeout > self.timeout:
            raise field_error(
                "session_timeout",
                f"must not exceed cluster.timeout ({self.timeout:g} s): a dead peer must be "
                "detected within the timeout",
            )
        if self.failure_timeout > max(self.session_timeout, FAILURE_TIMEOUT):
            raise field_error(
                "failure_timeout",
                f"must not exceed cluster.session_timeout ({self.session_timeout:g} s), which also "
                "removes a silent peer: raise that and cluster.timeout, or leave both unset",
            )
        has_credentials = self.secret_file is not None or self.tls.enabled
        if not self.insecure and not has_credentials and not is_loopback(self.host):
            raise field_error(
                "host",
                f"{self.host} is reachable from other machines and there is no secret: copy "
                f"{secret_file_name(self.name)} from the machine that started the cluster, or set "
                "cluster.secret_file, or cluster.insecure = true to serve without one",
            )
        return self

    @property
    def advertise_host(self) -> str | None:
        """The host in ``advertise``, if that is set."""
        return None if self.advertise is None else split_advertised(self.advertise)[0]

    @property
    def advertise_port(self) -> int | None:
        """The port in ``advertise``, if it has one."""
        return None if self.advertise is None else split_advertised(self.advertise)[1]

    @property
    def dedicated(self) -> bool:
        """True if the local cluster has separate shard and worker processes."""
        return self.peers is None

    @property
    def has_counts(self) -> bool:
        """True if the number of peers or of workers was set explicitly."""
        return self.dedicated or "peers" in self.model_fields_set

    @property
    def shard_count(self) -> int:
        """The number of local processes that hold slices."""
        return self.shards or self.peers or 0

    @property
    def worker_count(self) -> int:
        """The number of local processes that compute gradients."""
        return self.workers or self.peers or 0


def _check_target_cpu(name: str) -> str:
    try:
        return validate_cpu_name(name)
    except DeviceError as error:
        raise ValueError(str(error).partition(" = ")[2]) from error


class DeviceConfig(Section):
    """The section ``device``: the device that a worker computes on.

    Attributes:
        select: "auto", a device index, a substring of a device name, a type ("cpu", "gpu"), or "numpy".
            "all" starts one worker per GPU.
        cores: The number of CPU cores per worker (``--cpus``). Defaults to an equal share of the
            machine. A cluster manager reserves this many for each peer, by default 1.
        memory: The limit for one worker's arrays on an OpenCL device: in bytes, or as a fraction of
            the device's memory if at most 1.
        target_cpu: The CPU that PoCL compiles for: an x86-64 microarchitecture level such as
            "x86-64-v3", or "native". Defaults to this machine's level. A PoCL that you have built
            yourself also takes the CPU names of LLVM.
        tune: Whether to autotune the tiling of matrix multiplication on a device without bundled
            tuning results. Runs once, for at most 10 s; the result is cached.
    """

    select: Text = "auto"
    cores: Annotated[int, Field(gt=0, le=4096)] | None = None
    memory: Annotated[float, Field(gt=0)] | None = None
    target_cpu: Annotated[str, AfterValidator(_check_target_cpu)] | None = None
    tune: bool = True


class StatusConfig(Section):
    """The section ``status``: where a peer serves its status page and metrics.

    Attributes:
        host: The address to listen on. Defaults to ``cluster.host`` if that is a loopback address,
            because a machine may have only ``::1``.
        port: The port to listen on; 0 picks a free port.
        linger: Seconds for which ``train`` keeps serving the page after the run, if it is in a
            terminal.
        token_file: A private file with the token that requests need if ``host`` is not loopback: at
            least 32 letters, digits or ``-._~``. By default the token is derived from the cluster's
            secret, or else random.
        require_token: If true, requests need the token on loopback too, which keeps out the machine's
            other users. The peers of a run over SSH always require it.
    """

    host: Host = "127.0.0.1"
    port: Port = 0
    linger: Annotated[float, Field(ge=0)] = 60.0
    token_file: FilePath | None = None
    require_token: bool = False

    def with_default_host(self, cluster: ClusterConfig) -> StatusConfig:
        """Return these settings with the status page on ``cluster.host``, if that is a loopback host.

        A ``host`` that the user has set explicitly is kept.
        """
        if "host" in self.model_fields_set or not is_loopback(cluster.host):
            return self
        return self.model_copy(update={"host": cluster.host})


class PeerConfig(Section):
    """The configuration of a peer. It has no recipe: peers receive those from the cluster.

    Attributes:
        cluster: Topology, networking and timeouts.
        device: The compute device.
        status: The status page.
    """

    cluster: ClusterConfig = Field(default_factory=ClusterConfig)
    device: DeviceConfig = Field(default_factory=DeviceConfig)
    status: StatusConfig = Field(default_factory=StatusConfig)

    @model_validator(mode="after")
    def _check(self) -> PeerConfig:
        self.__dict__["status"] = self.status.with_default_host(self.cluster)
        return self
