"""The numbers of a run's terms, its voters, and what is taken from a host's report."""

from __future__ import annotations

import pytest

from paramserver.remote.daemon.lifecycle import DaemonRole
from paramserver.remote.daemon.messages import Appointment, DaemonReport
from paramserver.remote.daemon.terms import adopt_latest, is_majority, next_term, voters

HOSTS = ("a", "b", "c", "localhost")
FIRST = Appointment(1, 3, "a", "a:1", HOSTS, ("localhost",), "job", HOSTS, checkpoint_seconds=9.0)


def report_of(term: int) -> DaemonReport:
    return DaemonReport((term, 7), "x:2", DaemonRole.DRIVING, 0.0, None, 0.0, True, False, None)


def test_no_two_proposers_share_a_term_and_a_host_outranks_the_command_in_its_round() -> None:
    terms = [next_term(FIRST, proposer) for proposer in (None, *HOSTS)]
    assert FIRST.term < terms[0]
    assert terms == sorted(set(terms))
    assert all(next_term(FIRST._replace(term=term)) > max(terms) for term in terms)


def test_removing_a_host_changes_no_other_hosts_term() -> None:
    assert next_term(FIRST._replace(hosts=HOSTS[1:]), "c") == next_term(FIRST, "c")


def test_only_three_or_more_hosts_that_accept_connections_vote() -> None:
    assert voters(FIRST) == {"a", "b", "c"}
    assert is_majority(FIRST, ["b", "c"])
    assert not is_majority(FIRST, ["b", "localhost"])
    assert not is_majority(FIRST._replace(outbound=()), ["a", "b"])
    assert not is_majority(FIRST._replace(hosts=HOSTS[1:]), HOSTS)


def test_only_a_term_and_an_address_are_taken_from_a_report() -> None:
    reports = [report_of(next_term(FIRST, host)) for host in ("c", "b")]
    assert adopt_latest(FIRST, reports) == FIRST._replace(
        term=next_term(FIRST, "c"), host="c", address="x:2", earlier=("a:1",)
    )


@pytest.mark.parametrize("term", [0, 1, next_term(FIRST), next_term(FIRST, "localhost") + 1])
def test_a_term_that_no_host_of_the_run_can_have_begun_is_not_adopted(term: int) -> None:
    assert adopt_latest(FIRST, [report_of(term)]) == FIRST
