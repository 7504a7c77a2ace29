"""Has the shards make the measurements of the leader's `Survey`.

The leader's own link does not matter, because it may be the slow one. Links are measured one at a
time, so that the probes do not compete.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import replace

from paramserver.base.clock import Clock
from paramserver.base.timing import (
    LINK_MEASUREMENT_TIMEOUT,
    MAX_SURVEY_WAIT,
    MIN_RETRY_DELAY,
    PROBE_TIMEOUT,
)
from paramserver.base.waiting import Notifier
from paramserver.cluster.coordination.election import Election, Term
from paramserver.cluster.leader.view import LeaderView
from paramserver.cluster.map import Member
from paramserver.cluster.topology.messages import LinkSample, MeasureLink
from paramserver.cluster.topology.survey import MAX_RECHECK, Check, Link, Survey, Verdict
from paramserver.config.address import is_loopback
from paramserver.errors import ParamserverError
from paramserver.rpc.pool import ConnectionPool

log = logging.getLogger(__name__)


class Surveyor:
    """Knows which hosts chains should avoid, while this peer is the leader.

    Args:
        election: Each term starts a new survey.
        pool: Connections to other peers.
        published: Returns the verdict that a leader published last.
        replicas: Replication factor of new tables.
        clock: Returns monotonic seconds.

    Attributes:
        changes: Notified when the verdict changes, and when the measurements for it are complete.
    """

    def __init__(
        self,
        election: Election,
        pool: ConnectionPool,
        published: Callable[[], Verdict],
        replicas: int,
        clock: Clock,
    ) -> None:
        self.changes = Notifier()
        self._election = election
        self._pool = pool
        self._published = published
        self._replicas = replicas
        self._clock = clock
        self._survey = Survey(replicas, Verdict())
        self._term: Term | None = None
        self._shards: dict[str, Member] = {}  # by host
        self._labels: dict[str, str | None] = {}  # by host
        self._idle_at = clock()
        self._observed = Notifier()

    @property
    def verdict(self) -> Verdict:
        """The current verdict."""
        return self._survey.verdict

    def observe(self, view: LeaderView) -> LeaderView:
        """Follow the shards in ``view``, and return it with what is known about their hosts."""
        if not self._election.leads:
            return view
        if self._term != self._election.term:
            self._term, self._survey = (
                self._election.term,
                Survey(self._replicas, self._published()),
            )
        if not self._survey.measuring:
            self._idle_at = self._clock()
        shards = [peer for _, peer in sorted(view.present.items()) if "shard" in peer.roles]
        labels = dict.fromkeys(peer.member.host for peer in shards)
        labels |= {
            peer.member.host: peer.placement_group for peer in shards if peer.placement_group
        }
        # After an outage of the coordinator, hosts may be missing only for a moment.
        self._labels = labels = labels if view.quiesced else self._labels | labels
        self._survey.set_hosts({} if all(map(is_loopback, labels)) else labels)
        self._shards = {
            p.member.host: p.member for p in shards if p.member.id not in view.unreachable
        }
        self._observed.notify()
        measuring = self._survey.measuring
        return replace(
            view,
            avoided_hosts=frozenset(self.verdict.avoided),
            measuring_links=measuring,
            awaits_links=measuring and self._clock() < self._idle_at + MAX_SURVEY_WAIT,
        )

    async def run(self) -> None:
        """Make each check when it is due, until cancelled."""
        while True:
            check = self._next_check()
            if check is not None and check.due <= self._clock():
                await self._make(check)
                await asyncio.sleep(0)  # the check of an unreachable host does not wait
            else:
                await self._wait(check)

    def _next_check(self) -> Check | None:
        is_current = self._election.leads and self._term == self._election.term
        return self._survey.next_check() if is_current else None

    async def _wait(self, check: Check | None) -> None:
        wait = check.due - self._clock() if check is not None else MAX_RECHECK
        await self._observed.until(lambda: self._next_check() != check, max(wait, MIN_RETRY_DELAY))

    async def _make(self, check: Check) -> None:
        survey = self._survey
        sample = await self._measure(check.link)
        control = await self._measure(check.control) if check.control and sample else None
        avoided, measuring = survey.verdict.avoided, survey.measuring
        survey.record(check, sample, control, self._clock())
        for host in sorted(survey.verdict.avoided.keys() - avoided.keys()):
            log.info("keeping slices off %s: %s", host, survey.verdict.avoided[host])
        if (survey.verdict.avoided, survey.measuring) != (avoided, measuring):
            self.changes.notify()

    async def _measure(self, link: Link) -> LinkSample | None:
        source, target = map(self._shards.get, link)
        if source is None or target is None:
            return None
        try:
            timeout = LINK_MEASUREMENT_TIMEOUT + PROBE_TIMEOUT
            sample = await self._pool.request(
                source.address, MeasureLink(target.name), timeout=timeout
            )
        except ParamserverError as error:
            log.debug("cannot measure the link from %s to %s: %s", *link, error)
            return None
        log.debug("link from %s to %s: %s", *link, sample)
        return sample
