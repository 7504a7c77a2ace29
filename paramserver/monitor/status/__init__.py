"""A peer's HTTP status server: a web page, JSON, Prometheus metrics and health checks.

| path | response |
|---|---|
| ``/`` | a live status page |
| ``/status`` | the status document as JSON |
| ``/events`` | the status document as server-sent events: every second, and at shutdown |
| ``/metrics`` | Prometheus text, or OpenMetrics if the client asks for it |
| ``/livez`` | 200 while the event loop runs |
| ``/readyz`` | 200 ``ok`` or ``degraded: …``, 503 ``not ready: …``; then problems, runs, checkpoints |

Beyond loopback, all paths but the two probes require a token: as ``Authorization: Bearer TOKEN``,
or as ``?token=TOKEN``. Without it, ``/readyz`` returns only its first line.

At most 128 connections are open at once (or an eighth of the file descriptor limit, if that is
less), and at most half of them stream events. A new connection is always accepted: the server
closes the longest-idle connection, or else the oldest event stream, whose client may reconnect.

The status document is a JSON object. Only ``version`` is always present: readers must tolerate
any other key being missing or null.

- ``version``: 3; incremented when a key is removed or changes its meaning.
- ``time``: when the document was built, in Unix seconds on the peer's clock.
- ``cluster``: the cluster's name.
- ``peer``: ``name incarnation roles address device pid``, ``uptime`` in seconds, and ``sent``: the
  ``frames`` and ``bytes`` that it has sent to other processes. On a shard, ``replication`` has the
  `paramserver.shard.replication.replicator.ReplicationCounters`.
- ``health``: ``state`` as at ``/readyz``; ``problems``, the most serious first, each a
  `paramserver.cluster.messages.Problem`; and ``checkpoints`` by active run: the ``age`` in seconds
  of its last one or, unless one was ``saved``, of its attempt.
- ``coordinator``: ``kind state leader`` (a peer's name) ``term is_leader``, and ``faults``, the
  errors of invalid documents in the coordinator, by path.
- ``members``: by name, ``incarnation roles address device driver``; ``status``, the host:port
  of the member's status server; and a worker's ``task`` and the only ``run`` it works for, or null,
  and the runs that it ``declined``; a shard's ``memory`` for slices, in bytes, and its
  ``placement_group``.
- ``map``: the cluster map's ``revision``, and ``tables`` by name: ``size`` in dense float32 values,
  ``slices``, ``replicas`` (the minimum over slices), ``target_replicas``, and ``local_slices``,
  the number for which this peer is the primary. If it has any, also ``step applied duplicate
  rejected staleness``, and ``stopped``: why the table accepts no more updates, or null.
  ``checkpoint_age`` is null unless the table is durable: the seconds since the storage was last
  known to have all acknowledged pushes, or since the table's creation. ``rows`` has its sparse tables
  by name, each a `paramserver.cluster.row_usage.SparseTableDocument`.
- ``shard_memory``: by name, the bytes that each shard with sparse tables has ``used``, and its
``limit``.
  Like the sizes of sparse tables, they are the same on all peers, and some seconds old.
- ``run``: null without a run. On the scheduler's peer and on the driver it is a
  `paramserver.scheduler.run_document.RunDocument`; other peers have only ``run`` (the name)
  and ``at`` (the scheduler's peer). The driver adds ``output``, the run directory, and has only
  ``waits_for`` until the run starts.
- ``runs``: the active runs, the oldest first, each a `paramserver.cluster.listing.ListedRun`. If there
  are several, ``run`` is one that this peer drives or serves, or else the first by name.
- ``queue``: the runs that wait to start, in order: ``name``, and what each ``waits_for``.
- ``last_run``: between runs, the final ``run`` of the previous one, plus ``ended`` in Unix seconds.

The size of a run's document is bounded. Each curve has at most 128 points, each a mean over its
examples. ``events`` holds the last 64 each of epochs, validations, checkpoints and other events.

JSON cannot represent NaN or infinity, so these are null in the document; metrics preserve them.
"""
