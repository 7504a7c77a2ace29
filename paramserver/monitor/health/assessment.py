"""The leader's assessment of what is wrong with the cluster, and which peer is the cause. No I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from pydantic import BaseModel, Field

from paramserver.base import (
    PROBLEM_GRACE,
    SLOW_LINK_GRACE,
    ChainOwner,
    PeerId,
    format_bytes,
    join_first,
    pluralize,
)
from paramserver.cluster import Chain, ClusterMap, LeaderView, is_registered
from paramserver.cluster.messages import (
    PROBLEM_KINDS,
    LinkUsage,
    PeerHealth,
    Problem,
    ProblemKind,
    RunCheckpoint,
    ShardRows,
)
from paramserver.coordination import Member
from paramserver.scheduler import RunDocument

HARMLESS = ("replicas_differ", "lone_host")
"""The kinds of problem that are worth knowing, but leave a cluster healthy."""
MAX_PROBLEMS_PER_KIND = 8
MAX_NAMES = 3
"""Number of tables or peers that a message names before it counts the rest."""
MAX_PEERS = 16
MAX_MESSAGE_LENGTH = 1000
NEARLY_FULL = 0.9
"""A shard with sparse tables is reported once it uses this fraction of its memory."""
SLOW_FACTOR = 3.0
"""A link is slow if two other hosts have this multiple of its rate."""
MIN_UTILIZATION = 0.2
"""A slow link counts as holding a run back if a shard uses this fraction of its rate."""
LONG_ROUND_TRIP = 0.02
"""A slow link counts as holding a run back if its round trip takes this many extra seconds."""


class HealthReport(BaseModel, defer_build=True):
    """The document that the leader keeps in the coordinator, for all peers to read.

    Attributes:
        problems: The cluster's problems, the most serious first.
        checkpoints: The checkpoint of each active run, by name.
        rows: The memory use and row counts of each shard that has sparse tables, by the shard's name.
    """

    problems: list[Problem] = Field(default_factory=list, max_length=256)
    checkpoints: dict[str, RunCheckpoint] = Field(default_factory=dict)
    rows: dict[str, ShardRows] = Field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Evidence:
    """What the leader knows about the cluster's health.

    Attributes:
        view: The members and the cluster map.
        leader: The leader's name.
        reports: The latest report of the leader and of each member that responds to it, by name.
        unresponsive: The members that do not respond to the leader's probes.
        snapshot_rejects: The pairs of a peer and a table or run whose snapshot could not be sent to
            that peer.
    """

    view: LeaderView
    leader: str
    reports: Mapping[str, PeerHealth] = field(default_factory=dict)
    unresponsive: Collection[PeerId] = ()
    snapshot_rejects: Collection[tuple[PeerId, ChainOwner]] = ()


class _Finding(NamedTuple):
    """A problem of one table, run or peer; ``text`` may change while the problem lasts."""

    kind: ProblemKind
    subject: str
    text: str
    peers: tuple[str, ...] = ()


class HealthTracker:
    """Reports the problems that have lasted `PROBLEM_GRACE` seconds; a routine failover is faster."""

    def __init__(self) -> None:
        self._since: dict[tuple[ProblemKind, str], float] = {}
        self._links: dict[str, LinkUsage | None] = {}

    def assess(self, evidence: Evidence, now: float) -> list[Problem]:
        """Return the cluster's problems at ``now`` (monotonic seconds), the most serious first."""
        # A leader behind the slow link gets many replies late. If it forgot their senders' links
        # meanwhile, the finding would never last through its grace period.
        latest = self._links | {name: one.link for name, one in evidence.reports.items()}
        self._links = {name: latest.get(name) for name in evidence.view.present}
        findings = _Assessment(evidence, self._links).findings()
        keys = [(condition_of(one.kind), one.subject) for one in findings]
        self._since = {key: self._since.get(key, now) for key in keys}
        subjects: dict[tuple[ProblemKind, str, tuple[str, ...]], list[str]] = {}
        for kind, subject, text, peers in findings:
            grace = SLOW_LINK_GRACE if kind == "slow_link" else PROBLEM_GRACE
            if now - self._since[condition_of(kind), subject] >= grace:
                subjects.setdefault((kind, text, peers), []).append(subject)
        problems = [
            Problem(kind=kind, message=f"{_names(names)}: {text}", peers=[*peers])
            for (kind, text, peers), names in subjects.items()
        ]
        reported = (report.problems for _, report in sorted(evidence.reports.items()))
        return merge_problems(problems, *reported)


def condition_of(kind: ProblemKind) -> ProblemKind:
    """Return the kind of the lasting condition that a problem belongs to.

    A table that loses its last replica still has too few. Its problem has grown worse, so it is
    neither resolved, nor a new one that gets another grace period.
    """
    return "under_replicated" if kind == "unavailable" else kind


def degrading(problems: Sequence[Problem]) -> list[Problem]:
    """Return the problems that make a cluster degraded."""
    return [problem for problem in problems if problem["kind"] not in HARMLESS]


def worker_problems(run: RunDocument, cluster_map: ClusterMap) -> list[Problem]:
    """Return a problem if a run has lost all its workers, unless the leader has taken them away."""
    entry = cluster_map.runs.get(run["run"])
    is_under_way = run["phase"] not in ("initialize", "finished")
    if run["workers"] or not run["evicted"] or not is_under_way or entry is None or entry.waits_for:
        return []
    text = f"run {run['run']} has no worker; it fails unless one joins in cluster.recovery_timeout"
    return [Problem(kind="no_workers", message=text, peers=[])]


def merge_problems(*lists: Sequence[Problem]) -> list[Problem]:
    """Return the distinct problems, the most serious first, in a bounded list of printable lines."""
    merged: list[Problem] = []
    for kind in PROBLEM_KINDS:
        same = {_line(p["message"]): p["peers"] for ps in lists for p in ps if p["kind"] == kind}
        rows = [*same.items()]
        if len(rows) > MAX_PROBLEMS_PER_KIND:
            rest = rows[MAX_PROBLEMS_PER_KIND - 1 :]
            rows = rows[: MAX_PROBLEMS_PER_KIND - 1]
            peers = sorted({name for _, names in rest for name in names})
            rows.append((f"{len(rest)} more problems of kind {kind}", peers))
        merged += [Problem(kind=kind, message=text, peers=who[:MAX_PEERS]) for text, who in rows]
    return merged


class _Assessment:
    """Derives the findings from one snapshot of the evidence, and each peer's latest link."""

    def __init__(self, evidence: Evidence, links: Mapping[str, LinkUsage | None]) -> None:
        self._links = links
        self._evidence = evidence
        self._view = view = evidence.view
        self._shards = [p for _, p in sorted(view.present.items()) if "shard" in p.roles]
        # Workers and drivers only make connections, so they may listen on loopback.
        dialed = [shard.member for shard in self._shards]
        dialed += [p.member for name, p in view.present.items() if name == evidence.leader]
        blocked = {member: self._cannot_reach(member) for member in dialed}
        self._blocked = {member: who for member, who in blocked.items() if who}
        """The peers that others need but cannot reach, with the names of those others."""

    def _cannot_reach(self, member: Member) -> list[str]:
        evidence = self._evidence
        names = {
            name for name, one in evidence.reports.items() if member.address in one.unreachable
        }
        if member.id in evidence.unresponsive:
            names.add(evidence.leader)
        return sorted(names - {member.name})

    def findings(self) -> list[_Finding]:
        checks = (
            self._replication,
            self._reachability,
            self._memory,
            self._drivers,
            self._slow_link,
            self._replicas,
        )
        return [finding for check in checks for finding in check()]

    def _drivers(self) -> Iterator[_Finding]:
        view = self._view
        if not view.quiesced:  # the drivers may be about to register again
            return
        for name, spec in view.runs.items():
            if spec.driver is None or is_registered(view, spec.driver) or name in view.outcomes:
                continue
            fate = "the run is paused until a shard with cluster.storage takes over"
            if spec.pause_timeout is None:
                fate = (
                    "unless it returns within cluster.recovery_timeout, the run ends, and "
                    "loses what no checkpoint has"
                )
            text = f"its driver {spec.driver[0]} is gone; {fate}"
            yield _Finding("driver_gone", f"run {name}", text)

    def _replicas(self) -> Iterator[_Finding]:
        used = self._view.replicas
        for name, report in sorted(self._evidence.reports.items()):
            if report.replicas not in (None, used):
                text = (
                    f"cluster.replicas is {report.replicas}, but new tables get the {used} of the "
                    f"leader, {self._evidence.leader}; give all peers the same value"
                )
                yield _Finding("replicas_differ", f"peer {name}", text, (name,))

    def _slow_link(self) -> Iterator[_Finding]:
        view = self._view
        links = {view.present[name].host: one for name, one in self._links.items() if one}
        if not view.map.runs or len(links) < 3:
            return
        fast = sorted(links.values())[-2]
        slow = {host for host, link in links.items() if _holds_back(link, fast)}
        holders = {member for chain in view.map.chains for member in chain.members}
        holders.update(view.map.reducing_shards)
        for name in sorted(member.name for member in holders if member.host in slow):
            text = (
                "its slow link holds training back; to keep slices off it, restart it with a "
                "cluster.placement_group of its own"
            )
            yield _Finding("slow_link", f"shard {name}", text, (name,))

    def _memory(self) -> Iterator[_Finding]:
        for name, report in sorted(self._evidence.reports.items()):
            rows = report.rows
            if rows is not None and rows["used"] >= NEARLY_FULL * rows["limit"]:
                text = (
                    f"over {100 * NEARLY_FULL:g} % of its {format_bytes(rows['limit'])} are "
                    "used, and a full shard refuses new rows; add a shard, or raise its "
                    "cluster.shard_memory"
                )
                yield _Finding("shard_full", f"shard {name}", text, (name,))

    def _reachability(self) -> Iterator[_Finding]:
        for member, others in self._blocked.items():
            text = (
                f"not reachable at {member.address} from {_names(others)}; check that it is not "
                "frozen, its firewall and cluster.advertise, with `paramserver doctor --join`"
            )
            yield _Finding("peer_unreachable", f"peer {member.name}", text, (member.name,))

    def _replication(self) -> Iterator[_Finding]:
        """Yield a finding for each table and each run's scheduler that has too few live replicas.

        A table is judged by its replication chain with the fewest live members.
        """
        cluster_map = self._view.map
        chains = cluster_map.distinct_chains
        if all(sum(map(self._is_live, chain.members)) >= chain.replicas for chain in chains):
            return
        worst: dict[ChainOwner, tuple[int, Chain]] = {}
        for chain in cluster_map.chains:
            live = sum(map(self._is_live, chain.members))
            if live < worst.get(chain.owner, (chain.replicas,))[0]:
                worst[chain.owner] = live, chain
        for (kind, name), (live, chain) in worst.items():
            if kind == "run":
                tables = (ChainOwner("table", table) for table in cluster_map.runs[name].tables)
                if any(table in worst and worst[table][0] <= live for table in tables):
                    continue
            subject = f"table {name}" if kind == "table" else f"the scheduler of run {name}"
            if not live:
                cause, peers = self._explain_loss(chain.members)
                yield _Finding("unavailable", subject, f"no live replica, because {cause}", peers)
            elif (explained := self._explain_shortfall(chain)) is not None:
                text = f"only {live} of {chain.replicas} replicas, because {explained[0]}"
                yield _Finding("under_replicated", subject, text, explained[1])

    def _is_live(self, member: Member) -> bool:
        return is_registered(self._view, member.id) and member.id not in self._evidence.unresponsive

    def _explain_loss(self, members: Sequence[Member]) -> tuple[str, tuple[str, ...]]:
        causes = []
        for member in members[:MAX_NAMES]:
            if member in self._blocked:
                others = _names(self._blocked[member])
                causes.append(f"{others} cannot reach {member.name} at {member.address}")
            elif member.name in self._view.present:
                causes.append(f"{member.name} has restarted")
            else:
                causes.append(f"{member.name} has left the cluster")
        return "; ".join(causes), tuple(member.name for member in members)

    def _explain_shortfall(self, chain: Chain) -> tuple[str, tuple[str, ...]] | None:
        """Explain why a chain has too few replicas, and name the peers that are the cause.

        Return None if no shard was lost, and whoever started the cluster accepts so few shards, or
        if the chain's run has chosen to do without the other hosts.
        """
        view = self._view
        joining = chain.joining
        if failed := [member for member in chain.members if not self._is_live(member)]:
            return self._explain_loss(failed)
        if joining is not None and joining not in self._blocked:
            if (joining.id, chain.owner) in self._evidence.snapshot_rejects:
                text = f"copying to {joining.name} fails: check its memory and its log"
                return text, (joining.name,)
            return f"a new replica is still being copied to {joining.name}", ()
        others = [shard for shard in self._shards if shard.member not in chain.members]
        vacated = view.map.vacated_hosts(chain.owner)
        if vacated and all(shard.host in vacated for shard in others):
            return None
        if blocked := [shard.member for shard in others if shard.member in self._blocked]:
            return self._explain_loss(blocked)
        if any(not shard.leaving for shard in others):
            return "the leader has not placed a new replica yet", ()
        if draining := [shard.name for shard in others]:
            return f"{_names(draining)} cannot hold slices while draining", tuple(draining)
        shards = f"the cluster has {pluralize(len(self._shards), 'shard')}"
        if gone := [member.name for member in view.map.members if member.name not in view.present]:
            return f"{_names(gone)} left and {shards}: start another", tuple(gone)
        if any(report.accepts_few_shards for report in self._evidence.reports.values()):
            return None
        return f"{shards}: start another, or lower cluster.replicas", ()


def _holds_back(link: LinkUsage, fast: LinkUsage) -> bool:
    is_busy = link.traffic >= MIN_UTILIZATION * link.rate
    is_far = link.round_trip >= fast.round_trip + LONG_ROUND_TRIP
    return SLOW_FACTOR * link.rate < fast.rate and (is_busy or is_far)


def _names(names: Sequence[str]) -> str:
    return join_first(names, MAX_NAMES)


def _line(text: str) -> str:
    return "".join(one if one.isprintable() else " " for one in text[:MAX_MESSAGE_LENGTH])
