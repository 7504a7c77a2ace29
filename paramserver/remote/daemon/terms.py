"""Numbers the terms of a run, and says who may vote in them. It does no I/O.

The user's command and the hosts can both begin a term, and may do so at once on two sides of a
partition. Each term must still have one host. As with the ballots of Paxos (Lamport, "Paxos Made
Simple", section 2.2), each proposer therefore takes its numbers from a set of its own. The terms come
in rounds. The first term of a round is the command's, and each later one belongs to one of
`Appointment.proposers`, which appoints only itself. So no vote needs to be stored, and the number of a
host's term says who drives it.

For example, the proposers are A, B and C, and A drives term 1. If A is lost, the command can begin
term 257, B term 259 and C term 260. Within a round, a host outranks the command. If the command did not
reach B and C in the morning, its term thus gives way to the one in which they have trained all night.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from paramserver.remote.daemon.messages import Appointment, DaemonReport

TERMS_PER_ROUND = 256
MIN_VOTERS = 3
"""The fewest hosts of which a majority remains when one is lost."""
MAX_EARLIER_TERMS = 16


def voters(appointment: Appointment) -> set[str]:
    """Return the hosts that can elect a driver's host: those that accept connections, if enough do."""
    hosts = set(appointment.proposers[: TERMS_PER_ROUND - 1]).intersection(appointment.hosts)
    hosts.difference_update(appointment.outbound)
    return hosts if len(hosts) >= MIN_VOTERS else set()


def is_majority(appointment: Appointment, hosts: Collection[str]) -> bool:
    """Return True if ``hosts`` include more than half of the voters."""
    everyone = voters(appointment)
    return 2 * len(everyone.intersection(hosts)) > len(everyone)


def is_elected(term: int) -> bool:
    """Return True if a term belongs to a host, and False if it belongs to the user's command."""
    return (term - 1) % TERMS_PER_ROUND > 0


def next_term(appointment: Appointment, proposer: str | None = None) -> int:
    """Return the term of a host in the next round, or that of the command if ``proposer`` is None."""
    offset = 0 if proposer is None else appointment.proposers.index(proposer) + 1
    return ((appointment.term - 1) // TERMS_PER_ROUND + 1) * TERMS_PER_ROUND + 1 + offset


def begin_term(old: Appointment, term: int, host: str, address: str) -> Appointment:
    """Return the appointment of ``host`` for a later term, which keeps all else from ``old``.

    It keeps the revision too, so that an outdated list of hosts never passes for the current one.
    """
    earlier = (*old.earlier, old.address)[-MAX_EARLIER_TERMS:]
    return old._replace(term=term, host=host, address=address, earlier=earlier, sends_run=False)


def adopt_latest(appointment: Appointment, reports: Iterable[DaemonReport]) -> Appointment:
    """Return the appointment of the latest term that a known proposer has begun, if that is news.

    Any host can forge a report. Only the term and the address of its daemon are taken from one.
    """
    for report in reports:
        term = report.version[0]
        offset = (term - 1) % TERMS_PER_ROUND
        if term > appointment.term and 0 < offset <= len(appointment.proposers):
            host = appointment.proposers[offset - 1]
            appointment = begin_term(appointment, term, host, report.driver_address)
    return appointment
