"""Renders a status document as lines of text, for commands, logs and the readiness probe."""

from __future__ import annotations

from collections.abc import Mapping

from paramserver.base import format_age, format_bytes, format_columns, format_rate, pluralize
from paramserver.coordination import MemberInfo
from paramserver.monitor.events.progress import (
    format_epoch,
    format_metrics,
    format_shares,
    format_workers,
    is_training,
)
from paramserver.monitor.events.speed import format_spare, format_speed
from paramserver.monitor.health.assessment import degrading
from paramserver.monitor.health.row_usage import SparseTableDocument
from paramserver.monitor.status.document import ListedRun, Status, TableDocument
from paramserver.monitor.status.overview import Overview, WorkerOverview
from paramserver.rpc import is_local
from paramserver.scheduler import RunDocument, checkpoint_age, workers_in_use

MAX_LINES = 16
"""Maximum number of lines about runs in a summary, and about tables."""


def format_status(status: Status) -> list[str]:
    """Return the output of ``paramserver status``."""
    members = status["members"].values()
    tables = status["map"]["tables"]
    multi_host = not all(is_local(member.address) for member in members)
    rows = [
        (f"  {one.name}", one.address, _duties(one, status), _page(one, multi_host))
        for one in members
    ]
    problems = [f"  problem: {one['message']}" for one in degrading(status["health"]["problems"])]
    health = "degraded" if problems else "healthy"
    notes = [one for one in status["health"]["problems"] if one["kind"] == "replicas_differ"]
    runs = [line for run in status["runs"] for line in _run_lines(run)] + _queue_lines(status)
    waiting = [
        f"a run is waiting to start: see {_page(m, multi_host)}" for m in members if m.driver
    ]
    activity = _client_lines(tables) + (runs or waiting[:1])
    drivers = sum(member.driver for member in members)  # which the events do not count as peers
    size = pluralize(len(members) - drivers, "peer")
    if drivers:
        size += f" and {pluralize(drivers, 'driver')}"
    return [
        f"cluster {status['cluster']}: {size}, {health}",
        *problems,
        *(f"  note: {one['message']}" for one in notes),
        *format_columns(rows),
        *_zookeeper_lines(status),
        *_table_lines(tables),
        *_memory_lines(status),
        *(activity or ["no run in progress"]),
        *_last_run_lines(status),
    ]


def _last_run_lines(status: Status) -> list[str]:
    """Say how the previous run ended, unless another is active."""
    last = status["overview"]
    if last is None or last["ended"] is None or status["runs"]:
        return []
    age = format_age(max(status["time"] - last["ended"], 0.0))
    line = f"last run {last['name']}, {last['state']} {age} ago: {last['message']}"
    return [line, *([f"  {last['error']}"] if last["error"] else [])]


def summarize(status: Status) -> list[str]:
    """Return a peer's periodic log summary: one line per run, durable table and sparse table."""
    runs = []
    for run in status["runs"]:
        parts = [f"waiting for {run['waits_for']}" if run["waits_for"] else "active"]
        if (checkpoint := status["health"]["checkpoints"].get(run["name"])) is not None:
            parts.append(_checkpoint(checkpoint["age"], saved=checkpoint["saved"]))
        runs.append(f"run {run['name']}: {', '.join(parts)}")
    return _limit(runs + _queue_lines(status), "runs") + _table_lines(status["map"]["tables"])


def format_tables(tables: Mapping[str, TableDocument]) -> list[str]:
    """Return the output of ``paramserver tables``: each table, and below it its sparse tables."""
    rows = []
    lines = []
    for name, table in tables.items():
        where = ", ".join(
            f"{peer['slices']} at {peer['name']} ({peer['address']})"
            for peer in table["peers"]
            if peer["slices"]
        )
        replicas = pluralize(table["replicas"], "replica")
        slices = f"{pluralize(table['slices'], 'slice')}, {replicas}: {where}"
        backups = [f"{one['backups']} at {one['name']}" for one in table["peers"] if one["backups"]]
        if backups:
            slices += f"; backups: {', '.join(backups)}"
        rows.append((name, _size(table), table["optimizer"], slices))
    for line, table in zip(format_columns(rows), tables.values(), strict=True):
        lines.append(line)
        for name, entry in table["rows"].items():
            title = "" if _is_only_rows(table) else f"{name} ({entry['optimizer']}): "
            parts = [
                (f"    {shard}", pluralize(part["rows"], "row"), format_bytes(part["bytes"]))
                for shard, part in entry["shards"].items()
            ]
            lines += [f"  {title}{_sparse_size(entry)}", *format_columns(parts, "<>>")]
    return lines


def _duties(member: MemberInfo, status: Status) -> str:
    """Describe a peer's roles, and whether it is giving them up."""
    tables = status["map"]["tables"]
    own = [one for table in tables.values() for one in table["peers"] if one["name"] == member.name]
    counts = {
        "primary slice": sum(one["slices"] for one in own),
        "backup slice": sum(one["backups"] for one in own),
    }
    held = ", ".join(pluralize(count, noun) for noun, count in counts.items() if count)
    is_shard = "shard" in member.roles
    worker = f"worker ({member.device})" if member.device else "worker"
    session = status.get("coordinator")
    duties = {
        f"shard ({held or 'no slices'})": is_shard,
        f"placement group {member.placement_group}": is_shard and member.placement_group,
        worker: "worker" in member.roles,
        "reducer": any(member.name in run["reducers"] for run in status["runs"]),
        "coordinator": session and member.name == session["hosted_by"],
        "leader": session and member.name == session["leader"],
        "driver": member.driver,
        "draining": member.leaving,
    }
    return ", ".join(duty for duty, applies in duties.items() if applies) or "candidate"


def _page(member: MemberInfo, multi_host: bool) -> str:
    """Return a peer's status page URL, marking loopback URLs if the cluster spans several hosts."""
    page = f"http://{member.status}/"
    return f"{page} (on that host only)" if multi_host and is_local(member.status) else page


def _table_lines(tables: Mapping[str, TableDocument]) -> list[str]:
    """Return a line for each durable table, the oldest checkpoint first, and for each sparse table."""
    ages = [
        (table["checkpoint_age"], name)
        for name, table in tables.items()
        if table["checkpoint_age"] is not None
    ]
    lines = [f"table {name}: {_checkpoint(age)}" for age, name in sorted(ages, reverse=True)]
    sparse = []
    for name, table in tables.items():
        for inner, rows in table["rows"].items():
            label = name if _is_only_rows(table) else f"{name}, rows {inner}"
            sparse.append(f"table {label}: {_sparse_size(rows)}")
    return _limit(lines, "tables") + _limit(sparse, "sparse tables")


def _client_lines(tables: Mapping[str, TableDocument]) -> list[str]:
    """Return a line for each table that belongs to clients, and not to a run."""
    lines = [
        f"clients' table {name}: {_size(table)}, {table['optimizer']}, "
        f"{pluralize(table['replicas'], 'replica')}"
        for name, table in tables.items()
        if table["run"] is None
    ]
    return _limit(lines, "tables of clients")


def _size(table: TableDocument) -> str:
    return pluralize(table["elements"], "value") if table["size"] else "sparse"


def _is_only_rows(table: TableDocument) -> bool:
    """Return True if a table has no dense weights and consists of exactly one sparse table."""
    return not table["size"] and len(table["rows"]) == 1


def _sparse_size(rows: SparseTableDocument) -> str:
    if rows["rows"] is None or rows["bytes"] is None:
        return f"rows of width {rows['dim']}, not all counted yet"
    size = f"{pluralize(rows['rows'], 'row')} of width {rows['dim']}, {format_bytes(rows['bytes'])}"
    return size if rows["skew"] is None else f"{size}, skew {rows['skew']:.2f}"


def _memory_lines(status: Status) -> list[str]:
    """Describe each shard that has sparse tables: its primary rows, and how full it is."""
    sparse = [rows for table in status["map"]["tables"].values() for rows in table["rows"].values()]
    lines = []
    for name, memory in status["shard_memory"].items():
        rows = sum(one["shards"][name]["rows"] for one in sparse if name in one["shards"])
        used = f"{format_bytes(memory['used'])} of {format_bytes(memory['limit'])}"
        full = f"{100 * memory['used'] / max(memory['limit'], 1):.0f} % full"
        lines.append((f"shard {name}", pluralize(rows, "primary row"), used, full))
    return format_columns(lines, "<>>>")


def _zookeeper_lines(status: Status) -> list[str]:
    """Describe the reporting peer's session with ZooKeeper; no lines for an embedded coordinator."""
    session = status.get("coordinator")
    if session is None or session["kind"] != "zookeeper":
        return []
    return [f"{session['host']}: session {session['state']}"]


def _queue_lines(status: Status) -> list[str]:
    queue = status["queue"]
    return [
        f"run {run['name']}: queued ({place} of {len(queue)}), waiting for {run['waits_for']}"
        for place, run in enumerate(queue, 1)
    ]


def _run_lines(run: ListedRun) -> list[str]:
    """Describe an active run and its workers."""
    overview = run["overview"]
    if (state := run["state"]) is None:
        return [f"run {run['name']}: {overview['message']}"]
    times = state["time_breakdown"]["workers"]
    saved = state["checkpoint"]["directory"] is not None
    active = sorted(times.keys() & workers_in_use(state))
    speed = (
        format_speed(state["speed"]) if state["speed"] and overview["examples_per_second"] else []
    )
    is_waiting = overview["state"] == "waiting" and is_training(state)
    return [
        f"run {run['name']}: {_progress(state, overview)}",
        *format_columns([(f"  {name}", *format_shares(times[name])) for name in active], "<>>>"),
        *(f"  {format_spare(name, spare)}" for name, spare in state["spares"].items()),
        *([f"  {state['crash_risk']}"] if state["crash_risk"] else []),
        *(f"  {line}" for line in speed),
        *(f"  {line}" for worker in overview["workers"] if (line := _worker_problem(worker))),
        *([f"  {overview['message']}"] if is_waiting else []),
        *([f"  {_checkpoint(checkpoint_age(state), saved=saved)}"] if is_training(state) else []),
    ]


def _progress(state: RunDocument, overview: Overview) -> str:
    """Describe a run's progress in one line."""
    if not is_training(state):
        message = overview["message"]
        return f"failed: {overview['error']}" if overview["state"] == "failed" else message
    parts = [format_epoch(state), f"step {state['steps']:,}", *format_metrics(state)]
    parts.append(_consistency(state))
    if state["local_steps"] is not None:
        parts.append(pluralize(state["local_steps"], "local step"))
    if state["drift"]:
        parts.append(f"drift {state['drift']:.2g} at {state['rate_factor']:.2g} times the rate")
    if (speed := overview["examples_per_second"]) is not None:
        parts.append(f"{format_rate(speed)} examples/s on average")
    return ", ".join([*parts, format_workers(state)])


def _consistency(state: RunDocument) -> str:
    """Name a run's consistency, with the staleness of its pushes if they can be stale."""
    name = state["consistency"].upper()
    if name == "BSP":
        return name
    staleness = state["staleness"]
    bound = "" if staleness["bound"] is None else f" (a lead of at most {staleness['bound']})"
    return f"{name}{bound} with a mean staleness of {staleness['mean']:.1f} pushes of any worker"


def _worker_problem(worker: WorkerOverview) -> str | None:
    """Describe a worker that is absent or does not train, except for a spare."""
    name = worker["name"]
    reason = worker["reason"]
    return {
        "straggling": f"straggler {name}: {reason}",
        "unresponsive": f"unresponsive {name}: {reason}",
        "evicted": f"evicted {name}: {reason}",
        "left": f"{name} left",
        "disabled": f"disabled {name}",
        "deferred": f"{name} {reason}",
    }.get(worker["state"])


def _checkpoint(age: float, *, saved: bool = True) -> str:
    """Return "last checkpoint AGE ago", or "no checkpoint for AGE" if none has been ``saved``."""
    duration = format_age(age)
    return f"last checkpoint {duration} ago" if saved else f"no checkpoint for {duration}"


def _limit(lines: list[str], plural: str) -> list[str]:
    if len(lines) <= MAX_LINES:
        return lines
    return [*lines[: MAX_LINES - 1], f"{len(lines) - MAX_LINES + 1} more {plural}"]
