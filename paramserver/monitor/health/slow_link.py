"""Finds the one host whose link holds training back, from the peers' transfer times. No I/O.

A late reply alone does not show whose link is slow. A primary replies late if its backup is behind a
slow link, and every shard replies late to a worker that is behind a slow link. So each pair of hosts is
judged by its fastest kind of transfer, and a host is blamed only if all of its pairs are slow.

For example, shards A and B share a LAN, and shard C is on Wi-Fi. Pushes to A are slow, because A waits
for its backup on C. But A replicates to B quickly, so neither A nor B has a slow link. Every transfer
to or from C is slow, including those between C and A, whose own link is known to be fast. C is
therefore reported as the slow host.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from paramserver.rpc import TransferAverages

SLOW_FACTOR = 3.0
"""A slow transfer takes more than this multiple of the fastest pair's time."""
MIN_SLOW_SECONDS = 0.005
"""A transfer that takes less time is never slow."""
MIN_BUSY = 0.5
"""The fraction of its time that some peer must spend on a link for the link to hold a run back."""
MIN_FREQUENCY = 0.1
"""Transfers that are rarer than this fraction of the most frequent ones are not part of training."""


def find_slow_host(
    reports: Iterable[tuple[str, TransferAverages]], shard_hosts: Collection[str]
) -> str | None:
    """Return the only one of ``shard_hosts`` that is behind a slow and busy link, or None.

    Args:
        reports: The transfers that the peers have timed, each with the host that it was timed on.
        shard_hosts: The hosts that hold slices.
    """
    remote = [(frozenset((own, t.host)), t) for own, t in reports if own != t.host and t.size]
    rarest = MIN_FREQUENCY * max((transfers.frequency for _, transfers in remote), default=0.0)
    regular = [(pair, transfers) for pair, transfers in remote if transfers.frequency >= rarest]
    regular.sort(key=lambda item: item[1].seconds / item[1].size)
    best = dict(reversed(regular))
    on_fast = {host for pair in best if not _is_slow(best[pair], regular[0][1]) for host in pair}
    measured_hosts = {host for pair in best for host in pair}
    suspects = [host for host in measured_hosts - on_fast if host in shard_hosts]
    if len(suspects) != 1:
        return None
    holds_back = any(
        transfers.frequency * transfers.seconds >= MIN_BUSY
        for pair, transfers in regular
        if suspects[0] in pair and not pair.isdisjoint(on_fast)
    )
    return suspects[0] if holds_back else None


def _is_slow(transfers: TransferAverages, fastest: TransferAverages) -> bool:
    """Return True if the transfers are slow both per request and per byte.

    On equal links, larger transfers take longer per request, and smaller ones take longer per byte.
    """
    expected = fastest.seconds * max(transfers.size / fastest.size, 1.0)
    return transfers.seconds > max(SLOW_FACTOR * expected, MIN_SLOW_SECONDS)
