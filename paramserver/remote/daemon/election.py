"""Lets the hosts replace a lost driver's host while no command does.

A daemon that has no driver to work for polls the other hosts, as `failover` does in the user's command,
and the same `Takeover` judges their reports. A takeover takes two such decisions:

1. If the daemon reaches a majority, and its own copy is the one to continue from, it begins a term of
   its own as a *candidate*. Until then it has changed nothing, as in Raft's pre-vote, so a host that is
   cut off disturbs nobody.
2. Its next polls carry that appointment, so each reply is a vote. The candidate drives once a majority
   obeys it, and `Takeover` still chooses its copy.

The invariant is that the bound on lost steps is checked against the very replies that count as votes,
so it depends on no timeout. For that, a daemon remembers the newest checkpoint across a host's terms.

For example, B is a candidate, and is cut off before anybody has heard of it. A returns, and trains with
C for an hour. When B is back, its polls depose A. But A and C report a checkpoint that is an hour ahead
of B's copy, so B does not drive, and A elects itself from that checkpoint.
"""

from __future__ import annotations

import asyncio

from paramserver.config import ClusterConfig
from paramserver.remote.daemon.messages import Appoint, Appointment
from paramserver.remote.daemon.polling import ask_daemons, report_timeout
from paramserver.remote.daemon.takeover import Poll, Takeover, TakeoverState
from paramserver.remote.daemon.terms import adopt_latest, voters
from paramserver.rpc import ConnectionPool


class DriverElection:
    """One daemon's view of the other hosts, in all terms. Create it on the event loop.

    Args:
        host: This host's name.
        pool: Connections to the other daemons.
        cluster: Supplies the timeouts.

    Attributes:
        addresses: The address of each voter's daemon, as the drivers' hosts have passed it on.
        able_hosts: The hosts that have answered the latest poll, and can write.
        obstacle: Why the latest poll has found no host that may take over, if one is needed.
    """

    def __init__(self, host: str, pool: ConnectionPool, cluster: ClusterConfig) -> None:
        self.addresses: dict[str, str] = {}
        self.able_hosts: set[str] = set()
        self.obstacle: str | None = None
        self._host = host
        self._pool = pool
        self._timeout = report_timeout(cluster)
        self._now = asyncio.get_running_loop().time
        self._takeover = Takeover(cluster.recovery_timeout, self._timeout, self._now(), host)
        self._chosen_at: float | None = None

    def reset(self) -> None:
        """Forget the latest poll, because this daemon has a driver to work for."""
        self.obstacle = None
        self._chosen_at = None

    async def poll(self, appointment: Appointment, delay: float) -> tuple[Appointment, bool]:
        """Tell the voters and the driver's host about ``appointment``, and judge their reports.

        Args:
            appointment: The appointment that this daemon obeys.
            delay: The seconds for which this host must have been the choice, so that a command can act.

        Returns:
            The appointment with what the reports add to it, and True if this host should take over.
        """
        everyone = voters(appointment)
        addresses = {host: one for host, one in self.addresses.items() if host in everyone}
        addresses[appointment.host] = appointment.address
        requests = dict.fromkeys(addresses, Appoint(appointment))
        reports = await ask_daemons(self._pool, addresses, requests, self._timeout)
        if any(report.version[0] > appointment.term for report in reports.values()):
            self.reset()
            return adopt_latest(appointment, reports.values()), False
        for report in reports.values():
            appointment = appointment.with_checkpoint(appointment.term, report.checkpoint_seconds)
        self.able_hosts = {host for host, report in reports.items() if not report.has_resigned}
        takeover = self._takeover
        now = self._now()
        takeover.step(Poll(appointment, reports, None, (), is_driver_down=False), now)
        is_blocked = takeover.state in (TakeoverState.WAITING, TakeoverState.STOPPED)
        self.obstacle = takeover.reason if is_blocked else None
        if takeover.state is not TakeoverState.APPOINTING or takeover.successor.host != self._host:
            self._chosen_at = None
            return appointment, False
        if self._chosen_at is None:
            self._chosen_at = now
        return appointment, now - self._chosen_at >= delay
