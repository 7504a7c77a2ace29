"""The keys of a peer's configuration: the sections cluster, device and status.

Sections are frozen, refuse unknown keys, and are strict: the text "3" is no number. Text from the
environment and the command line is parsed before, in `paramserver.config.fields`. A recipe has these
three sections and its own: `nodes.recipe.config` lists them all.
"""

from __future__ import annotations

import os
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

from paramserver.base.timing import MIN_TIMEOUT, SESSION_TIMEOUT, SESSION_TIMEOUT_FRACTION
from paramserver.config.address import is_loopback, parse_address
from paramserver.spec.rates import MAX_SAFE_INTEGER
from paramserver_kernels.device.target_cpu import validate_cpu_name
from paramserver_kernels.errors import DeviceError

PositiveInt = Annotated[int, Field(gt=0, le=MAX_SAFE_INTEGER)]
Seconds = Annotated[float, Field(gt=0)]
Fraction = Annotated[float, Field(ge=0, lt=1)]
Port = Annotated[int, Field(ge=0, le=65535)]
Text = Annotated[str, Field(min_length=1)]
Limit = Annotated[float, Field(ge=1e-30, le=1e30)]

MAX_MICROBATCHES = 65536
TIMEOUT = 10.0


def field_error(key: str, text: str) -> PydanticCustomError:
    """Return the error for a section's validator to raise if one ``key`` of the section is wrong.

    A plain ValueError would name the section only.
    """
    return PydanticCustomError("key_fault", "{text}", {"key": key, "text": text})


def expand_path(path: str | Path) -> Path:
    """Return a path with the home folder in place of its ~.

    Raises:
        ValueError: the user has no home, or no file can have this name.
    """
    if b"\0" in os.fsencode(path):  # raises a ValueError itself for half of a character
        raise ValueError(f"{str(path)!r}: no file has such a name")
    try:
        return Path(path).expanduser()
    except RuntimeError:
        raise ValueError(
            f"{path}: the home folder of its ~ is unknown: write the whole path"
        ) from None


def _expand(value: object) -> object:
    return expand_path(value) if isinstance(value, str) and value else value


def _without_brackets(host: str) -> str:
    """Return an IPv6 address as sockets take it."""
    return host[1:-1] if host.startswith("[") and host.endswith("]") else host


Host = Annotated[Text, AfterValidator(_without_brackets)]
FilePath = Annotated[Path, Strict(False), BeforeValidator(_expand)]


class Section(BaseModel):
    """A frozen and strict group of keys, which refuses unknown keys."""

    model_config = ConfigDict(
        frozen=True, extra="forbid", strict=True, allow_inf_nan=False, validate_default=False
    )

    def _set_default(self, key: str, value: object) -> None:
        """Set a default that depends on other keys; a value that was given stays."""
        if key not in self.model_fields_set:
            self.__dict__[key] = value


def _ensemble(value: object) -> object:
    if isinstance(value, str):
        parse_address(value)
    return value


class ZooKeeperConfig(Section):
    """The ZooKeeper ensemble at which the peers of a cluster coordinate.

    ``address`` is host:port,host:port/path, as ZooKeeper's own clients take it. ``auth_file`` holds
    user:password (digest): other users can then not read or change what the cluster makes. ``tls``
    encrypts, and is true if one of the following files is given. ``ca_file`` has the certificates to
    trust instead of the system's; ``cert_file`` and ``key_file`` are this peer's own.
    """

    address: Annotated[Text, BeforeValidator(_ensemble)] | None = None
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
            raise field_error(
                "key_file", "is of no use without its certificate: give cert_file too"
            )
        return self


class ClusterConfig(Section):
    """How peers find each other, how many a local cluster starts, and the time limits in seconds.

    ``peers`` is the number of peers with both roles that the launcher starts: 2 unless ``workers`` is
    given. Those only compute, and ``shards``, 1 unless given, hold the slices. ``timeout`` bounds
    every request. The coordinator forgets a peer that it has not heard of for ``session_timeout``: at
    most 0.4 of the timeout unless given. A run ends after ``recovery_timeout`` without a worker, or if it
    cannot be reached for so long. A checkpoint's transfer may take ``recovery_timeout`` too. A peer listens
    at ``host`` and ``port`` (0: any free port) and announces the host name ``advertise`` instead, if
    given. An operator raises ``generation`` after the coordinator was wiped, so that terms keep
    growing.
    """

    name: Annotated[str, Field(pattern=r"^[A-Za-z0-9._-]{1,64}$")] = "local"
    peers: Annotated[int, Field(gt=0, le=1024)] | None = None
    shards: Annotated[int, Field(gt=0, le=1024)] | None = None
    workers: Annotated[int, Field(gt=0, le=1024)] | None = None
    replicas: PositiveInt = 2
    min_workers: PositiveInt = 1
    timeout: Seconds = TIMEOUT
    recovery_timeout: Seconds = 60.0
    session_timeout: Seconds = SESSION_TIMEOUT
    host: Host = "127.0.0.1"
    port: Port = 0
    advertise: Host | None = None
    secret_file: FilePath | None = None
    insecure: bool = False
    zookeeper: ZooKeeperConfig = Field(default_factory=ZooKeeperConfig)
    generation: PositiveInt = 1

    @model_validator(mode="after")
    def _check(self) -> ClusterConfig:
        if self.peers is None and self.shards is None and self.workers is None:
            self.__dict__["peers"] = 2
        self._set_default("timeout", max(TIMEOUT, self.session_timeout))
        self._set_default(
            "session_timeout", min(SESSION_TIMEOUT, SESSION_TIMEOUT_FRACTION * self.timeout)
        )
        if self.peers is not None and (self.shards is not None or self.workers is not None):
            raise field_error("peers", "give either peers, or shards and workers, not both")
        if self.workers is not None and self.shards is None:
            self.__dict__["shards"] = 1
        if self.workers is None and self.shards is not None:
            raise field_error("shards", "is of no use without cluster.workers: give both")
        if self.timeout < MIN_TIMEOUT:
            raise field_error("timeout", f"must be at least {MIN_TIMEOUT}, not {self.timeout:g}")
        if self.session_timeout > self.timeout:
            raise field_error(
                "session_timeout",
                f"must not exceed cluster.timeout ({self.timeout:g} s): a dead peer must be "
                "noticed within the timeout",
            )
        if not self.insecure and self.secret_file is None and not is_loopback(self.host):
            raise field_error(
                "host",
                f"{self.host} is reachable from other machines and there is no secret: set "
                "cluster.secret_file, or cluster.insecure = true to serve without one",
            )
        return self

    @property
    def dedicated(self) -> bool:
        """True if the local cluster starts shards and workers instead of peers with both roles."""
        return self.peers is None

    @property
    def shard_count(self) -> int:
        """The number of processes of the local cluster that hold slices."""
        return self.shards or self.peers or 0

    @property
    def worker_count(self) -> int:
        """The number of processes of the local cluster that compute."""
        return self.workers or self.peers or 0


def _target_cpu(name: str) -> str:
    try:
        return validate_cpu_name(name)
    except DeviceError as error:
        raise ValueError(str(error).partition(" = ")[2]) from error


class DeviceConfig(Section):
    """The device that a worker computes on.

    ``select`` is "auto", an index, a part of a name, a type ("cpu", "gpu") or "numpy". ``cores`` is the
    number of CPU cores that one worker uses: its share of the machine unless given. ``memory`` bounds
    one worker's arrays on an OpenCL device: in bytes, or up to 1 as a share of the device's memory.
    ``target_cpu`` is the CPU that PoCL compiles for: a name that LLVM knows, or "native"; unless
    given it is this machine's level of the x86-64 psABI. If ``tune`` is true, the first start on a
    kind of device without shipped figures searches for the best tiling of products, for 10 s at most,
    and keeps what it finds.
    """

    select: Text = "auto"
    cores: Annotated[int, Field(gt=0, le=4096)] | None = None
    memory: Annotated[float, Field(gt=0)] | None = None
    target_cpu: Annotated[str, AfterValidator(_target_cpu)] | None = None
    tune: bool = True


class StatusConfig(Section):
    """The address at which a peer serves its status page and metrics; port 0 is any free port.

    Unless given, ``host`` is ``cluster.host`` if that is on loopback: a machine may have ::1 only.
    In a terminal the page of ``train`` stays for ``linger`` seconds after the run.
    """

    host: Host = "127.0.0.1"
    port: Port = 0
    linger: Annotated[float, Field(ge=0)] = 60.0

    def with_default_host(self, cluster: ClusterConfig) -> StatusConfig:
        """Return this section as it is in the configuration of a peer with the section ``cluster``."""
        if "host" in self.model_fields_set or not is_loopback(cluster.host):
            return self
        return self.model_copy(update={"host": cluster.host})


class PeerConfig(Section):
    """The configuration of a peer that joins a cluster; the cluster has the recipes of its runs."""

    cluster: ClusterConfig = Field(default_factory=ClusterConfig)
    device: DeviceConfig = Field(default_factory=DeviceConfig)
    status: StatusConfig = Field(default_factory=StatusConfig)

    @model_validator(mode="after")
    def _check(self) -> PeerConfig:
        self.__dict__["status"] = self.status.with_default_host(self.cluster)
        return self
