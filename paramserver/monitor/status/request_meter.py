"""Counts the requests that a peer serves, and how long they take."""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from dataclasses import dataclass, field
from time import perf_counter
from typing import TypedDict

from paramserver.rpc import Request
from paramserver.shard.messages import Pull, PullRows, PullVersion
from paramserver.shard.replication.messages import PullBackup

BUCKETS = (25e-6, 1e-4, 25e-5, 1e-3, 25e-4, 0.01, 0.025, 0.1, 0.25, 1.0, 2.5, 10.0)
"""The upper bounds of the histograms' buckets, in seconds. One more bucket has no bound."""
PULLS = frozenset({Pull, PullRows, PullVersion, PullBackup})


class RequestsDocument(TypedDict):
    """The requests of one kind that a peer has answered, also with an error.

    Attributes:
        seconds: Their total duration.
        buckets: Their number in each bucket of `paramserver_request_seconds`, the fastest first.
    """

    seconds: float
    buckets: list[int]


@dataclass(slots=True)
class _Histogram:
    seconds: float = 0.0
    buckets: list[int] = field(default_factory=lambda: [0] * (len(BUCKETS) + 1))


class RequestMeter:
    """A histogram of durations for each class of message.

    A request is timed from when its body has arrived until its reply is handed to the transport.

    Attributes:
        pulls: The requests for weights or rows, including the pushes that ask for the new weights.
    """

    def __init__(self) -> None:
        self.pulls = 0
        self._histograms = defaultdict[type, _Histogram](_Histogram)

    def start(self, request: Request[object]) -> None:
        """Begin to time a request."""
        request.started = perf_counter()
        request.on_finish = self._finish

    def _finish(self, request: Request[object]) -> None:
        seconds = perf_counter() - request.started
        message = request.message
        kind = type(message)
        histogram = self._histograms[kind]
        histogram.seconds += seconds
        histogram.buckets[bisect_left(BUCKETS, seconds)] += 1
        if kind in PULLS or getattr(message, "return_weights", False):
            self.pulls += 1

    def describe(self) -> dict[str, RequestsDocument]:
        """Return the histograms by the name of the message."""
        return {
            kind.__name__: {"seconds": one.seconds, "buckets": [*one.buckets]}
            for kind, one in self._histograms.items()
        }
