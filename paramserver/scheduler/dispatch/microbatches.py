"""Lets the number of microbatches follow the workers in use, unless the user has fixed it.

With eight microbatches, one of seven workers would compute and send twice as much as the others. With
seven, the step is that of a run that has started on seven workers.

The number affects rounding. A worker that is lost on a run's only host is usually restarted within
seconds, and the others have its processor meanwhile, so such a run is slow to give up its number.
"""

from __future__ import annotations

from collections.abc import Sequence

from paramserver.scheduler.dispatch.balancing import TOLERANCE, balance, planned_speeds
from paramserver.scheduler.state.records import Worker
from paramserver.scheduler.state.workers import Workers

RESTART_SECONDS = 30.0
"""Seconds that a missing worker has to return before the number of microbatches is reduced.

A run waits only if all its workers have been on one host, with one kind of device.
"""


def fit_microbatches(
    workers: Workers, sharing: Sequence[Worker], count: int, limit: int, examples: int, now: float
) -> int:
    """Return the number of microbatches per step that suits the number of workers.

    That is one for each worker. The current ``count`` is kept if it is fixed, if a missing worker may
    soon return, or if the change would not help.

    Args:
        workers: The run's workers. This function updates their `Workers.too_few_since`.
        sharing: The workers that share a step.
        count: The current number of microbatches.
        limit: The most microbatches into which a step can be divided.
        examples: Examples per step.
        now: Current time in seconds.
    """
    if not workers.spec.elastic_microbatches or not sharing:
        return count
    wanted = min(len(sharing), limit)
    if len(sharing) >= count:
        workers.too_few_since = None
    elif workers.too_few_since is None:
        workers.too_few_since = now
    if wanted < count and not workers.are_mixed:
        since = workers.too_few_since
        # Two microbatches for each worker are equal shares too, and make one sum.
        if since is None or now - since < RESTART_SECONDS or count == 2 * wanted:
            return count
    if count == wanted or count > limit:
        return wanted
    speeds = planned_speeds(sharing)
    before = balance(speeds, count, examples / count).seconds
    after = balance(speeds, wanted, examples / wanted).seconds
    return wanted if after <= (1 + TOLERANCE) * before else count
