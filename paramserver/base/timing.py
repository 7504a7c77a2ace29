"""Timing constants that depend on each other: timeouts, heartbeats, probes and retry delays.

Two configuration keys, both in seconds, determine most of them. D, `cluster.timeout`, is how long a
request may go without progress, and bounds the time until a dead worker's work is reassigned. T,
`cluster.session_timeout`, is how long the coordinator keeps the session of an unresponsive peer. T
never exceeds D and is at most 0.4 D by default, so a dead peer leaves the cluster map before requests
to it time out.

The rule behind the fractions is that every failure must be detected and repaired before anyone who
waits for the result gives up. At the same time, a healthy peer must send a heartbeat well before it
would be suspected. The examples use the defaults, D = 10 s and T = 4 s.

- A worker sends a heartbeat every D/8 (1.25 s) and is evicted after 0.8 D (8 s) without one, so
  five heartbeats in a row may be lost. The scheduler checks every D/40 (0.25 s). A worker that
  freezes at time 0 is therefore evicted by 8.25 s, which is within D.
- A long poll for work, a newer version or a newer map is held for D/4 (2.5 s), and then the
  requester is told to retry. If it were held for D, an idle server would look like a dead one.
- A connection is closed if a reply is due and nothing was received for D/2 (5 s). That is longer
  than a long poll, and it leaves time to retry the request or the heartbeat on a new connection.
- A peer trusts its session for 2T/3 (2.7 s) after it sent a request that renewed it, and it renews
  the session every T/3 (1.3 s). So a leader that is cut off at time 0 stops acting by 2.7 s, well
  before its session expires and another peer is elected. With ZooKeeper, these are T/2 and T/6.

A third key, F or `cluster.failure_timeout` (2 s), is how long a peer or a link may be silent before the
leader replaces the replicas behind it. Raising F raises the defaults of T to 2 F and of D to 5 F,
because a silent peer is also dropped when its session expires, and a silent worker after 0.8 D.

F affects only how soon a repair starts, and no guarantee depends on it. In particular, a failover does
not wait for the old primary's read lease to expire: the lease itself ends stale reads within one
second of the last acknowledgment, whenever the failover happens. So peers may disagree on F. The
leader's value applies to its probes, and each peer's own value to the links that it reports.

Limits that only one module needs are defined in that module.
"""

from __future__ import annotations

# Derived from D

MIN_TIMEOUT = 0.001
"""The lowest allowed `cluster.timeout` in seconds; below it the periodic checks would busy-loop."""
HEARTBEATS_PER_TIMEOUT = 8
"""Number of heartbeats that a worker sends per `cluster.timeout`."""
HEARTBEAT_TIMEOUT_FRACTION = 0.8
"""Fraction of `cluster.timeout` without a heartbeat after which a worker is evicted."""
LIVENESS_CHECKS_PER_TIMEOUT = 40
"""Number of checks for missed heartbeats per `cluster.timeout`."""
MAX_MISSED_CHECKS = 2
"""The scheduler assumes that it was paused if this many check intervals pass without a check."""
LONG_POLL_FRACTION = 0.25
"""Fraction of `cluster.timeout` that a server holds a long poll before replying "retry"."""
EVICTION_TIMEOUT_FRACTION = 0.5
"""Fraction of `cluster.timeout` within which a shard must acknowledge an eviction."""
STRAGGLER_FACTOR = 3.0
"""A worker is a straggler once it takes this multiple of the slowest worker's last duration, and
at least `cluster.timeout`.
"""
PATIENCE = 10
"""How long a script may take for work of unknown duration, as a multiple of ``recovery_timeout``."""

# BSP reports

MIN_REPORT_INTERVAL = 0.2
"""The shortest time in seconds between two reports of a BSP worker."""
MAX_REPORTS_PER_SECOND = 250
"""The most reports per second from all workers together. With many workers, each reports less often."""


def report_interval(workers: int) -> float:
    """Return the seconds between two reports of each worker in a BSP run of this many workers."""
    return max(MIN_REPORT_INTERVAL, workers / MAX_REPORTS_PER_SECOND)


# Connections

IDLE_TIMEOUT_FRACTION = 0.5
"""A connection's idle timeout, as a fraction of `cluster.timeout`."""
MIN_IDLE_TIMEOUT = 1.0
"""Minimum idle timeout of a connection, in seconds."""

MIN_TRANSFER_RATE = 10_000
"""Bytes per second below which a transfer counts as stalled, so that a trickle times out."""

MAX_FAILED_TRANSFERS = 3
"""After this many transfers have failed midway, the progress of further retries no longer extends a
request's timeout.
"""

# Disconnected workers

DISCONNECT_GRACE_HEARTBEATS = 1.5
"""Heartbeat intervals that a disconnected worker has to reconnect before it is evicted."""
MIN_DISCONNECT_GRACE = 1.0
"""Minimum seconds that a disconnected worker has to reconnect."""

# The session with the coordinator

SESSION_TIMEOUT = 4.0
"""Default `cluster.session_timeout` in seconds, unless `SESSION_TIMEOUT_FRACTION` caps it."""
SESSION_TIMEOUT_FRACTION = 0.4
"""Upper bound of the default session timeout, as a fraction of `cluster.timeout`."""
VALIDITY_FRACTION = 2 / 3
"""Fraction of the session timeout for which a reply proves that the session is alive."""
ENSEMBLE_VALIDITY_FRACTION = 1 / 2
"""The `VALIDITY_FRACTION` for a session with a ZooKeeper ensemble.

It is lower because the ensemble's leader may learn of a keep-alive up to a quarter of the session
timeout late.
"""
KEEPALIVE_FRACTION = 1 / 3
"""Interval between session keep-alives, as a fraction of the session timeout."""
ENSEMBLE_KEEPALIVE_FRACTION = 1 / 6
"""Interval between keep-alives to a ZooKeeper ensemble, as a fraction of the session timeout."""
STORE_REPLY_TIMEOUT_FRACTION = 2 / 3
"""Request timeout of the coordination store, as a fraction of the session timeout."""
STORE_CONNECT_TIMEOUT_FRACTION = 1 / 3
"""Timeout of one attempt to connect to the coordination store, as a fraction of the session
timeout. It leaves time to try another server if the first is frozen.
"""
MIN_STORE_CONNECT_TIMEOUT = 1.0
"""Minimum seconds of one attempt to connect to the store, unless the session expires sooner."""
RECONNECT_BACKOFF_FRACTION = 1 / 6
"""Maximum reconnect backoff while the session is alive, as a fraction of the session timeout."""
STORE_RETRY_SESSIONS = 2.0
"""How long a store operation is retried across disconnects, in session timeouts."""
PREDECESSOR_WAIT_SESSIONS = 2.0
"""How long a restarted peer waits for its previous incarnation to expire, in session timeouts."""
PREDECESSOR_POLL_FRACTION = 0.25
"""Poll interval while waiting for a previous incarnation, as a fraction of the session timeout."""
REJOIN_GRACE = 3.0
"""Seconds beyond the session timeout that peers have to rejoin after a ZooKeeper outage."""
HOLDER_RENEWAL_FRACTION = 1 / 6
"""How often a shard records in ``cluster.storage`` that it is still alive and holds tables, as a
fraction of `cluster.recovery_timeout`.
"""

# Failure detection

SUSPECT_AFTER_REFUSED = 0.5
"""Seconds of refused connections after which a member is suspected dead."""
SUSPECT_LEADER_AFTER_REFUSED = 0.1
"""Seconds of refused connections after which the leader is suspected dead.

This time is short because no chain is repaired without a leader, and because a leader that was wrongly
suspected simply joins the election again.
"""
FAILURE_TIMEOUT = 2.0
"""The default `cluster.failure_timeout` in seconds."""
MIN_FAILURE_TIMEOUT = 1.0
"""The lowest allowed `cluster.failure_timeout` in seconds, which is the time of two probes."""
PROBE_INTERVAL = 0.5
"""Seconds between the leader's probes of a member, after which a probe counts as missed. It does not
grow with `cluster.failure_timeout`, because the repair after a crash waits for the survivors' replies.
"""
REFUSED_BACKOFF_FRACTION = 0.25
"""Maximum backoff after a refused connection, as a fraction of `SUSPECT_AFTER_REFUSED`."""
REREGISTER_TIMEOUT = 0.25
"""Seconds within which a peer that was removed by mistake registers again."""
PROBE_TIMEOUT = 2.0
"""Timeout in seconds of quick requests, such as asking a scheduler whether its run has ended."""

# Health

PROBLEM_GRACE = 3.0
"""Seconds that a problem must last before it is reported. A routine failover is shorter."""
FORGET_FAILED_DIAL_AFTER = 2.5
"""A failure to connect is forgotten after this many seconds without another attempt. The time is longer
than any retry delay, and shorter than `PROBLEM_GRACE`.
"""
SLOW_LINK_GRACE = 10.0
"""Seconds for which a slow link must delay a run before the link is reported as a problem."""
ROW_REPORT_INTERVAL = 5.0
"""Seconds between the leader's writes of row counts to the coordinator, which every peer reads."""
NEW_LEADER_HEALTH_DELAY = 6.0
"""Seconds beyond `cluster.failure_timeout` for which a new leader keeps its predecessor's health
report, because it needs that long to discover the same problems.
"""
DIAL_BACK_TIMEOUT = 3.0
"""Seconds for each connection that ``paramserver doctor --join`` tests."""

# Graceful shutdown

LEAVE_TIMEOUT = 3.0
"""Seconds that a peer waits for an unresponsive peer during graceful shutdown."""

# Polling

POLL_INTERVAL = 1.0
"""Seconds between periodic checks that run even if no change was signaled."""
STORE_POLL_INTERVAL = 5.0
"""Seconds after which a view of the coordination store is reread even if no watch fired."""
STORE_POLL_PEERS = 4
"""In a cluster with more peers than this, each rereads the store less often. The lists of peers and the
cluster map grow with the cluster, so the load on the store then grows only linearly.
"""
MAP_REPLY_TIMEOUT = 1.0
"""Seconds that the reply to a long poll for the cluster map may take beyond the poll's duration."""
HEDGE_DELAY = 0.25
"""Seconds without a reply after which a request that any peer can serve also goes to the next."""
MAX_MAP_LAG = 0.5
"""Seconds to wait for a newer cluster map before reporting that a table does not exist."""

# Exponential backoff

MIN_RETRY_DELAY = 0.05
"""Seconds before the first retry of a request to a peer."""
MAX_RETRY_DELAY = 1.0
"""Maximum seconds between attempts of a request to a peer."""
MIN_RECONNECT_DELAY = 0.05
"""The initial backoff in seconds, before jitter, between attempts to reach the coordinator."""
MAX_RECONNECT_DELAY = 2.0
"""The longest backoff in seconds, before jitter, between attempts to reach the coordinator."""
STORE_RETRY_DELAY = 0.1
"""Seconds before retrying a store read that failed although the session is connected."""
