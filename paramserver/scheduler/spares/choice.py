"""Searches for the workers with which a step would be shortest, within the limits that safety sets."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class SpareLimits:
    """What a run must keep in use, however slow that makes it.

    Attributes:
        workers: The least number of workers.
        hosts: The least number of hosts.
        lone_hosts: The hosts that may be the only one in use although the run has others.
        required: The names of the workers that cannot be set aside.
    """

    workers: int = 1
    hosts: int = 1
    lone_hosts: frozenset[str] = frozenset()
    required: frozenset[str] = frozenset()
