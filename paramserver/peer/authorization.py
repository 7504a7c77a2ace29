"""Decides which requests the holder of a credential may send. No I/O.

Every request to a peer passes `authorize` before it reaches a handler. A message that `PERMISSIONS`
does not list is for administrators only, and so is everything that belongs to a training run.
"""

from __future__ import annotations

from typing import NamedTuple

from paramserver.cluster import ClusterMap
from paramserver.cluster.messages import AwaitRestore, CreateTable, GetLayout, GetMap
from paramserver.config import AccessRole, Grant
from paramserver.errors import PermissionDenied
from paramserver.shard import messages as shard
from paramserver.shard.compression.messages import ReleaseShadows


class Permission(NamedTuple):
    """The conditions under which a client that is not an administrator may send a type of message.

    Attributes:
        access_role: The least access role that may send it. A writer may do all that a reader may.
        table_field: The field that names its table, or None if it concerns no single table.
        reserved_fields: The fields that only peers may set. The client library leaves them empty.
        writer_fields: The fields that a reader may not set.
    """

    access_role: AccessRole
    table_field: str | None = "table"
    reserved_fields: tuple[str, ...] = ()
    writer_fields: tuple[str, ...] = ()


PERMISSIONS: dict[type, Permission] = {
    GetMap: Permission("reader", table_field=None),
    AwaitRestore: Permission("reader", table_field=None),
    GetLayout: Permission("reader"),
    shard.CountUnloaded: Permission("reader"),
    # A compressed pull takes memory on the shard, and replaces the shadow of the worker that it names.
    shard.Pull: Permission(
        "reader", reserved_fields=("uncommitted",), writer_fields=("worker", "shadows")
    ),
    shard.PullRows: Permission("reader", reserved_fields=("in_step",)),
    shard.ListRows: Permission("reader"),
    shard.AwaitVersion: Permission("reader"),
    shard.PullVersion: Permission("reader"),
    shard.HoldStep: Permission("reader"),
    shard.ReleaseStep: Permission("reader", table_field=None),
    CreateTable: Permission("writer", table_field="name"),
    ReleaseShadows: Permission("writer"),
    shard.Initialize: Permission("writer"),
    shard.ClaimTable: Permission("writer"),
    shard.WriteVersion: Permission("writer"),
    shard.Push: Permission("writer"),
    # ``rows_checked`` would bypass the shard's memory limit.
    shard.PushSums: Permission(
        "writer", reserved_fields=("early", "rows_checked", "encoded", "staged", "handed")
    ),
    # ``leaving`` would pause the table until that peer has left.
    shard.CheckpointTable: Permission("writer", reserved_fields=("leaving",)),
}


def authorize(grant: Grant | None, message: object, cluster_map: ClusterMap) -> None:
    """Check that the sender of a request may send it.

    Args:
        grant: What the sender has proved in its handshake; None for an administrator.
        message: The request.
        cluster_map: The map by which this peer serves its tables.

    Raises:
        PermissionDenied: The grant does not permit the request.
    """
    if grant is None:
        return
    request = type(message).__name__
    permission = PERMISSIONS.get(type(message))
    if permission is None:
        raise _denial(grant, request)
    if permission.table_field is not None:
        table = getattr(message, permission.table_field)
        request += f" on table {table!r:.80}"
        if cluster_map.run_of(table) is not None:
            raise _denial(grant, f"{request}, which belongs to a run")
    for field in permission.reserved_fields:
        if getattr(message, field):
            raise _denial(grant, f"{request} with the field {field!r}")
    writes = any(getattr(message, field) for field in permission.writer_fields)
    if grant.access_role != "writer" and (writes or grant.access_role != permission.access_role):
        raise _denial(grant, request, needs="a writer's credential")


def _denial(grant: Grant, request: str, needs: str = "the cluster's secret") -> PermissionDenied:
    return PermissionDenied(f"{grant} does not permit {request}: that needs {needs}")
