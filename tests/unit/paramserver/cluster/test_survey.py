"""Which links the leader measures, and which hosts it then avoids."""

from __future__ import annotations

from collections.abc import Callable, Iterable

import pytest

from paramserver.cluster.topology.messages import LinkSample
from paramserver.cluster.topology.survey import MIN_LANDMARKS, Link, Survey, Verdict

GIGABIT, FAST_ETHERNET, SLOW = 0.002, 0.012, 0.2
Network = Callable[[Link], LinkSample | None]


def sample(seconds: float, stalled: float = 0.0) -> LinkSample:
    return LinkSample(0.0005, 1 << 17, seconds, stalled)


def sites(inside: float, between: float) -> Network:
    """Return a network in which hosts with the same first letter share a site."""
    return lambda link: sample(inside if link.source[0] == link.target[0] else between)


def survey_of(hosts: Iterable[str], replicas: int = 2, verdict: Verdict | None = None) -> Survey:
    survey = Survey(replicas, verdict or Verdict())
    survey.set_hosts(dict.fromkeys(hosts))
    return survey


def measure(survey: Survey, network: Network, start: float = 0.0, until: float = 0.0) -> int:
    """Make the urgent checks, and those that are due by ``until``; count the measurements."""
    count, now = 0, start
    while (check := survey.next_check()) is not None and (check.urgent or check.due <= until):
        now = max(now, check.due)
        survey.record(check, network(check.link), check.control and network(check.control), now)
        count += 1 + (check.control is not None)
    return count


@pytest.mark.parametrize(
    ("hosts", "replicas", "inside", "between", "avoided"),
    [
        ("a1 a2 b", 2, GIGABIT, FAST_ETHERNET, "b"),
        ("b a1 a2", 2, FAST_ETHERNET, SLOW, "b"),
        ("b c d e f g a1 a2", 2, GIGABIT, SLOW, "b c d e f g"),
        ("b1 b2 a1 a2 a3", 2, GIGABIT, SLOW, "b1 b2"),
        ("a1 b1 a2 b2", 2, GIGABIT, SLOW, "b1 b2"),
        ("a1 a2 b c", 3, GIGABIT, SLOW, ""),
        ("a b c", 1, GIGABIT, SLOW, ""),
        ("a1 a2 b", 2, 0.0002, 0.004, ""),
        ("a1 a2 b", 2, FAST_ETHERNET, 2.5 * FAST_ETHERNET, ""),
        ("a1 a2 b c d e f g h i j k l m n", 2, GIGABIT, FAST_ETHERNET, ""),
    ],
)
def test_hosts_outside_the_largest_group_are_avoided(
    hosts: str, replicas: int, inside: float, between: float, avoided: str
) -> None:
    survey = survey_of(hosts.split(), replicas)
    measure(survey, sites(inside, between))
    assert sorted(survey.verdict.avoided) == avoided.split()
    measure(survey, sites(inside, between), until=1e4)
    assert sorted(survey.verdict.avoided) == avoided.split()


@pytest.mark.parametrize(("seconds", "each"), [(GIGABIT, 1), (FAST_ETHERNET, MIN_LANDMARKS)])
def test_measurements_are_linear_in_the_hosts(seconds: float, each: int) -> None:
    survey = survey_of(f"a{index}" for index in range(128))
    assert 120 * each < measure(survey, sites(seconds, seconds)) < 128 * each
    assert measure(survey, sites(seconds, seconds), until=500.0) == 0


def test_a_host_that_joins_a_loaded_network_is_not_avoided() -> None:
    survey = survey_of("abc")
    measure(survey, sites(FAST_ETHERNET, FAST_ETHERNET))
    survey.set_hosts(dict.fromkeys("abcd"))
    measure(survey, sites(SLOW, SLOW), until=1e4)
    assert not survey.verdict.avoided


@pytest.mark.parametrize("doubtful", [None, sample(SLOW, stalled=SLOW)])
def test_a_failed_or_stalled_measurement_proves_nothing(doubtful: LinkSample | None) -> None:
    survey = survey_of("abc")
    measure(survey, lambda link: doubtful if "c" in link else sample(GIGABIT), until=10.0)
    assert not survey.verdict.avoided
    measure(survey, lambda link: sample(SLOW if "c" in link else GIGABIT), 10.0, until=100.0)
    assert [*survey.verdict.avoided] == ["c"]


@pytest.mark.parametrize("load", [1, 50])
def test_the_next_leader_keeps_the_verdict(load: int) -> None:
    def network(link: Link) -> LinkSample:
        return sample(load * GIGABIT) if {*link} == {"a1", "a2"} else sites(GIGABIT, SLOW)(link)

    first = survey_of(["a1", "a2", "b1", "b2"])
    measure(first, sites(GIGABIT, SLOW))
    second = survey_of(["b1", "b2", "a1", "a2"], verdict=first.verdict)
    assert second.verdict == first.verdict
    measure(second, network, until=1e4)
    assert [*second.verdict.avoided] == ["b1", "b2"]


def test_chains_leave_a_site_only_for_a_larger_one() -> None:
    survey, network = survey_of(["a1", "a2", "b1"]), sites(GIGABIT, SLOW)
    for hosts, avoided in (("b1 b2", "b1 b2"), ("b1 b2 b3", "a1 a2"), ("b1 b2", "a1 a2")):
        measure(survey, network)
        survey.set_hosts(dict.fromkeys(["a1", "a2", *hosts.split()]))
        measure(survey, network)
        assert sorted(survey.verdict.avoided) == avoided.split()


def test_chains_leave_a_placement_group_only_for_a_larger_one() -> None:
    survey = Survey(2, Verdict())
    for hosts, avoided in (
        ("y1 x1", ""),
        ("y1 y2 x1", "x1"),
        ("y1 y2 x1 x2", "x1 x2"),
        ("y1 x1 x2", "y1"),
    ):
        survey.set_hosts({host: host[0] for host in hosts.split()})
        assert (sorted(survey.verdict.avoided), survey.next_check()) == (avoided.split(), None)


def test_a_peer_that_reports_a_time_of_zero_does_not_end_the_leader() -> None:
    survey = survey_of(["a1", "a2", "b"])
    measure(survey, sites(0.0, SLOW))
    assert [*survey.verdict.avoided] == ["b"]
