"""Times that hang together: shares of timeouts, beats, probes and the pauses between attempts.

Two keys set the pace of a cluster, both in seconds. D, `cluster.timeout`, bounds each request, and the
time until a dead peer's work is given to others. T, `cluster.session_timeout`, is the time after which
the coordinator forgets a peer that it does not hear of. T is a share of D, so that the map has lost a
dead peer before requests to it run out of time.

- A worker's beat is D/8. The worker counts as silent at 0.8 D; the next look for silent workers comes
  D/40 later. So its work is lent again within the timeout. If its connection has lost a direction, the
  worker gives it up after D/2, and is heard of over a new one before that.
- A request may wait D/4 for its condition (work, a newer version, a newer map) before it is told to ask
  again. So the peer that asks hears something well before D, and repeats itself before it counts as
  silent.
- A session is leased for less than T, and its holder renews it at least twice in that time.
- A connection is given up if an answer is due and nothing was heard for D/2. So the request can be
  repeated over a new connection within D.

Limits that concern one file alone, such as the closing of a connection, stand in that file.
"""

from __future__ import annotations

# Shares of D

MIN_TIMEOUT = 0.001
"""The least D in seconds: the shares of a shorter one would keep a peer busy looking at the clock."""
HEARTBEATS_PER_TIMEOUT = 8
"""Heartbeats that a worker sends within D."""
HEARTBEAT_TIMEOUT_FRACTION = 0.8
"""The share of D after which a silent worker is dropped."""
LIVENESS_CHECKS_PER_TIMEOUT = 40
"""Looks for silent workers within D."""
MAX_MISSED_CHECKS = 2
"""Such looks that may be due until the scheduler itself counts as stalled: then it heard no worker."""
LONG_POLL_FRACTION = 0.25
"""The share of D that a request may wait for its condition until the answer is "ask again"."""
EVICTION_TIMEOUT_FRACTION = 0.5
"""The share of D in which a shard must confirm an eviction."""
STRAGGLER_FACTOR = 3.0
"""The times as long as the slowest worker's last work that a worker may take before it is late, if that
is more than D."""

# Connections

IDLE_TIMEOUT_FRACTION = 0.5
"""The share of D after which a silent connection is given up if an answer is due: its patience."""
MIN_IDLE_TIMEOUT = 1.0
"""The least seconds of a connection's patience, in clusters with a short timeout."""

MIN_TRANSFER_RATE = 10_000
"""Bytes per second below which a transfer counts as stalled, so that a trickle times out."""

# The end of a worker's connection

DISCONNECT_GRACE_HEARTBEATS = 1.5
"""Beats until a worker whose connection ended is dropped, unless it is heard of."""
MIN_DISCONNECT_GRACE = 1.0
"""The least seconds until it is dropped, in clusters with a short timeout."""

# The session with the coordinator

SESSION_TIMEOUT = 4.0
"""T in seconds, if D is long enough."""
SESSION_TIMEOUT_FRACTION = 0.4
"""The most that T is of D by default."""
LEASE_FRACTION, ENSEMBLE_LEASE_FRACTION = 2 / 3, 1 / 2
"""The share of T for which an answer proves the session. A server of an ensemble may learn of a sign of
life half a tick late, T/4 at most, so the lease is shorter there."""
KEEPALIVE_FRACTION, ENSEMBLE_KEEPALIVE_FRACTION = 1 / 3, 1 / 6
"""The share of T between two signs of life."""
STORE_REPLY_TIMEOUT_FRACTION = 2 / 3
"""The share of T in which the host of the coordination store must answer."""
STORE_CONNECT_TIMEOUT_FRACTION = 1 / 3
"""The share of T that one attempt to reach the host may take: it may be frozen, and another well."""
MIN_STORE_CONNECT_TIMEOUT = 1.0
"""The least seconds of such an attempt, unless the session would end soon."""
RECONNECT_BACKOFF_FRACTION = 1 / 6
"""The longest pause between two attempts, as a share of T, while the host still knows the session."""
STORE_RETRY_SESSIONS = 2.0
"""The session timeouts for which an operation survives interruptions of the store."""
PREDECESSOR_WAIT_SESSIONS = 2.0
"""The session timeouts for which a peer waits until an earlier incarnation of its name is gone."""
PREDECESSOR_POLL_FRACTION = 0.25
"""The share of T after which it looks again whether that incarnation is gone."""
REJOIN_GRACE = 3.0
"""Seconds beyond T in which peers come back after an ensemble's absence."""

# Failure detection

SUSPECT_AFTER_REFUSED, SUSPECT_LEADER_AFTER_REFUSED = 0.5, 0.1
"""Seconds for which a peer's address must refuse connections before the peer is suspected. It is less
for a leader: the map is not mended without one, and a leader that lives stands again at once."""
PROBE_INTERVAL, MAX_MISSED_PROBES = 0.5, 4
"""Seconds between two probes of a member by the leader, and for the answer; and the probes in a row
without one after which others take over its slices."""
REPORT_UNREACHABLE_AFTER = 2.0
"""Seconds for which a member fails to reach the next one of its chains until that is passed over."""
REFUSED_BACKOFF_FRACTION = 0.25
"""The longest pause between two attempts at such an address, as a share of `SUSPECT_AFTER_REFUSED`."""
REREGISTER_TIMEOUT = 0.25
"""Seconds in which a removed peer that is alive has registered again."""
PROBE_TIMEOUT = 2.0
"""Seconds that a scheduler has to tell the leader whether its run has ended, and a peer to answer a
peer that joins."""

# The end of a peer

LEAVE_TIMEOUT = 3.0
"""Seconds that a peer that was told to leave waits for another that does not answer."""

# Looking again though nothing was reported

POLL_INTERVAL = 1.0
"""Seconds until the leader and the failure detector look again though nothing has changed."""
STORE_POLL_INTERVAL = 5.0
"""Seconds until a view of the coordination store is read again though no watch fired."""
MAP_REPLY_TIMEOUT = 1.0
"""Seconds that the answer to "any newer map?" may take beyond the wait that was asked for."""
HEDGE_DELAY = 0.25
"""Seconds of silence after which a question that any peer can answer goes to the next peer too."""
MAX_MAP_LAG = 0.5
"""Seconds that a peer's map may lag behind the leader's, before a table is said not to exist."""

# Pauses between attempts: they double from the shortest to the longest

MIN_RETRY_DELAY, MAX_RETRY_DELAY = 0.05, 1.0
"""Between two attempts at one request to a peer."""
MIN_RECONNECT_DELAY, MAX_RECONNECT_DELAY = 0.05, 2.0
"""Between two attempts to reach the coordinator; each pause is drawn at random up to these."""
STORE_RETRY_DELAY = 0.1
"""After a read of the coordination store that failed though the session is connected."""
