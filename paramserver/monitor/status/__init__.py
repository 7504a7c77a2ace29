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

Start reading at `paramserver.monitor.status.document`, which describes the status document's keys.
`overview` decides the state of a run, and `survey` asks other peers for what only they know.
"""
