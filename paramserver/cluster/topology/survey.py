"""Decides which links between hosts to measure, and which hosts chains should avoid. No I/O.

Hosts are grouped by leader clustering (Hartigan 1975): each is measured against a few earlier ones,
the landmarks, so the traffic is linear in the number of hosts. A link's time is the least ever
measured, because load only adds to it. Estimates therefore only fall, and verdicts settle.

The caller passes ``now`` in seconds of a monotonic clock.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from statistics import median
from typing import NamedTuple

from pydantic import BaseModel, Field

from paramserver.cluster.topology.messages import LinkSample

FAST_LINK = 0.005
"""Seconds per probe up to which a link is never slow: about 250 Mbit/s, or a round trip of 4 ms."""
SLOW_FACTOR = 3.0
"""A slow link takes more than this multiple of the fastest link's time."""
MAX_STALLED = 0.25
"""The fraction of a reliable sample's time in which a peer may have been busy."""
MIN_LANDMARKS, SMALL_SURVEY = 3, 64
"""The landmarks of a large cluster, and the number of links up to which a small one has more."""
STRIKES, FIRST_TRIALS, TRIAL_INTERVAL = 2, 3, 0.25
"""Consecutive trials that show a link to be slow; the trials that placement waits for at most; and
the seconds between those.
"""
RETRY_DOUBTFUL, RECHECK_AVOIDED, RECHECK, MAX_RECHECK = 1.0, 30.0, 600.0, 3600.0
"""Seconds until a link that is not fast is measured again: after a failed or unreliable sample, to
an avoided host, and otherwise. Each repeat quadruples the wait, up to the last value.
"""


class Link(NamedTuple):
    """Two hosts; the one that joined later measures, so that it knows the other."""

    source: str
    target: str


class Check(NamedTuple):
    """A link to measure.

    Attributes:
        link: The link.
        due: When to measure it.
        urgent: True if placement should wait for the result.
        control: Set in a trial of a link that seems slow: the fastest link, to measure right after
            it. If that is slow too, the network is merely loaded.
    """

    link: Link
    due: float
    urgent: bool
    control: Link | None = None


class Verdict(BaseModel):
    """The hosts that chains avoid. It is published, and the next leader starts from it.

    Attributes:
        avoided: The reason for each host, as a phrase.
        limit: If they were measured, the seconds per probe that their links exceed.
    """

    avoided: dict[str, str] = Field(default_factory=dict)
    limit: float | None = Field(default=None, gt=0)


@dataclass(slots=True)
class _History:
    """The measurements of one link."""

    best: LinkSample | None = None
    reliable: bool = False
    measured: float = -math.inf
    attempts: int = 0
    trials: int = 0
    strikes: int = 0

    @property
    def seconds(self) -> float:
        return self.best.seconds if self.best is not None else math.inf

    def due(self, first_wait: float, repeats: int) -> float:
        return self.measured + min(first_wait * 4.0 ** min(max(repeats, 0), 8), MAX_RECHECK)


def is_reliable(sample: LinkSample) -> bool:
    """Return True if a sample's time is mostly the link's."""
    return sample.stalled <= MAX_STALLED * sample.seconds


class Survey:
    """One leader's knowledge of the links between the shards' hosts.

    Args:
        replicas: The replication factor, and so the least number of hosts in a group.
        verdict: The previous leader's verdict.

    Attributes:
        verdict: The current verdict; it stands while `measuring`.
    """

    def __init__(self, replicas: int, verdict: Verdict) -> None:
        self.verdict = verdict
        self._replicas = replicas
        self._min_group = max(replicas, 2)
        self._labels: dict[str, str | None] = {}
        self._order: dict[str, int] = {}
        self._links: defaultdict[Link, _History] = defaultdict(_History)
        self._checks: dict[Link, Check] = {}

    @property
    def measuring(self) -> bool:
        """True while the verdict lacks measurements. Failed ones count, so this always ends."""
        return any(check.urgent for check in self._checks.values())

    def next_check(self) -> Check | None:
        """Return the check to make next, once it is due; None if nothing is left to measure."""
        return min(self._checks.values(), key=lambda c: (not c.urgent, c.due), default=None)

    def set_hosts(self, labels: Mapping[str, str | None]) -> None:
        """Set the shards' hosts, each with its placement group. Those that left are forgotten."""
        if labels and labels == self._labels:
            return
        hosts = [host for host in self._labels | dict(labels) if host in labels]
        self._labels = {host: labels[host] for host in hosts}
        self._order = {host: index for index, host in enumerate(hosts)}
        for link in [link for link in self._links if not self._labels.keys() >= {*link}]:
            del self._links[link]
        self._assess()

    def record(
        self, check: Check, sample: LinkSample | None, control: LinkSample | None, now: float
    ) -> None:
        """Record the samples of a check's link and control link; None for one that failed."""
        if check.link not in self._links:
            return  # a host left meanwhile
        history = self._add(check.link, sample, now)
        if check.control is not None:
            if check.control in self._links:
                self._add(check.control, control, now)
            is_slow = (
                sample is not None
                and control is not None
                and sample.seconds - sample.stalled > _limit(control.seconds)
            )
            history.trials += 1
            history.strikes = history.strikes + 1 if is_slow else 0
        self._assess()

    def _add(self, link: Link, sample: LinkSample | None, now: float) -> _History:
        history = self._links[link]
        history.measured, history.attempts = now, history.attempts + 1
        if sample is not None:
            history.reliable |= is_reliable(sample)
            if sample.seconds < history.seconds:
                history.best = sample
        return history

    def _link(self, one: str, other: str) -> Link:
        return Link(one, other) if self._order[one] > self._order[other] else Link(other, one)

    def _assess(self) -> None:
        """Update the checks and the verdict."""
        self._checks = {}
        if any(self._labels.values()):
            self.verdict = self._by_label()
            return
        if len(self._labels) <= self._min_group:  # there is no choice
            self.verdict = Verdict()
            return
        avoided = {host: why for host, why in self.verdict.avoided.items() if host in self._labels}
        if not avoided or not self.verdict.limit or not self._can_spare(avoided):
            self.verdict = Verdict()
        else:
            self.verdict = Verdict(avoided=avoided, limit=self.verdict.limit)
        landmarks = self._choose_landmarks()
        if not self.measuring:
            verdict = self._by_speed(landmarks)
            if not self.measuring:
                self.verdict = verdict

    def _can_spare(self, hosts: Collection[str]) -> bool:
        return len(self._labels) - len(hosts) >= self._min_group

    def _by_label(self) -> Verdict:
        """Keep chains in the group with the most hosts, or on a tie, where they are."""
        sizes = Counter(self._labels.values())
        unused = {label for host, label in self._labels.items() if host in self.verdict.avoided}
        chosen = min(sizes, key=lambda label: (-sizes[label], label in unused, label or ""))
        if sizes[chosen] < self._replicas:
            return Verdict()
        others = {host: label for host, label in self._labels.items() if label != chosen}
        return Verdict(
            avoided={
                host: f"in {_group_name(label)}, not {_group_name(chosen)}"
                for host, label in others.items()
            }
        )

    def _choose_landmarks(self) -> list[str]:
        """Return the first hosts without a fast link to an earlier one, and list the links to them."""
        landmarks: list[str] = []
        most = max(MIN_LANDMARKS, SMALL_SURVEY // len(self._labels))
        for host in self._labels:
            for landmark in landmarks:
                link = Link(host, landmark)
                history = self._links[link]
                if history.seconds <= FAST_LINK:
                    break
                due = history.due(
                    RECHECK if history.reliable else RETRY_DOUBTFUL, history.attempts - 1
                )
                self._checks[link] = Check(link, due, urgent=not history.attempts)
                if not history.attempts:
                    break  # it may turn out to be fast
            else:
                if len(landmarks) < most:
                    landmarks.append(host)
        return landmarks

    def _by_speed(self, landmarks: Collection[str]) -> Verdict:
        """Return the verdict against the hosts outside the largest group, and list their trials."""
        links, avoided = self._links, self.verdict.avoided
        probed = [link for link, one in links.items() if one.best is not None and one.best.size]
        if (fastest := min(probed, key=lambda link: links[link].seconds, default=None)) is None:
            return self.verdict
        # A new leader may measure under load, which must not undo its predecessor's verdict.
        limit = min(_limit(links[fastest].seconds), self.verdict.limit or math.inf)
        groups = {landmark: {landmark} for landmark in landmarks}
        for link, history in links.items():
            for end in link if history.seconds <= limit else ():
                groups.get(end, set()).update(link)
        in_use = self._labels.keys() - avoided.keys()
        eligible = [
            h for h, group in groups.items() if h in in_use or len(group) > len(in_use - group)
        ]
        center = max(eligible, key=lambda host: len(groups[host]), default=None)
        if center is None or len(group := groups[center]) < self._min_group:
            return self.verdict
        outside = {host: self._link(host, center) for host in self._labels if host not in group}
        times = [links[link].seconds for link in outside.values() if links[link].best is not None]
        if times and len(self._labels) * links[fastest].seconds > len(group) * median(times):
            return Verdict()  # many slow links together carry more than a few fast ones
        reasons = {}
        for host, link in outside.items():
            history = links[link]
            if host in avoided or history.strikes >= STRIKES:
                best = history.best
                reasons[host] = avoided[host] if best is None else _describe(best, center)
                repeats = history.attempts - 1 - history.trials
                self._checks[link] = Check(link, history.due(RECHECK_AVOIDED, repeats), False)
            elif history.trials < FIRST_TRIALS and (history.best or not history.attempts):
                self._checks[link] = Check(link, history.measured + TRIAL_INTERVAL, True, fastest)
            else:
                repeats = 0 if history.strikes else history.trials - FIRST_TRIALS
                self._checks[link] = Check(
                    link, history.due(RETRY_DOUBTFUL, repeats), False, fastest
                )
        return Verdict(avoided=reasons, limit=limit) if reasons else Verdict()


def _limit(fastest: float) -> float:
    return max(FAST_LINK, SLOW_FACTOR * fastest)


def _group_name(name: str | None) -> str:
    return f"placement group {name}" if name else "the default group"


def _describe(sample: LinkSample, other: str) -> str:
    figures, transfer = f"{1e3 * sample.rtt:.1f} ms round trip", sample.seconds - sample.rtt
    if sample.size and transfer > sample.rtt:  # a shorter one says little about the bandwidth
        figures += f", {8e-6 * sample.size / transfer:,.1f} Mbit/s"
    return f"slow link to {other} ({figures})"
