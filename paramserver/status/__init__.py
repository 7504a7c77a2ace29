"""A peer's status over HTTP, for people and monitoring: a page, JSON, metrics, health and events.

| path | answer |
|---|---|
| ``/`` | a page that follows the peer |
| ``/status`` | the status document, JSON |
| ``/events`` | the status document each second and at the end, as server-sent events |
| ``/metrics`` | Prometheus text, or OpenMetrics if the client asks for it |
| ``/livez`` | 200 while the event loop runs |
| ``/readyz`` | 200 ``ok`` or ``degraded: …``, 503 ``not ready: …`` |

At most 128 connections are open at once (an eighth of the files that the process may open, if that is
less), and half of them listen to events. A new one always finds a place: the connection that has waited
for no answer for longest is cut, or else the oldest listener, which may ask again.

The status document is a map of JSON values. Only ``version`` is always there: a reader must accept
that any other key is missing or null.

``version``      2; it is raised when a key changes its meaning or is removed
``time``         when the document was made, in Unix seconds of the peer's own clock
``cluster``      the cluster's name
``peer``         ``name incarnation roles address device pid``, and ``uptime`` in seconds
``coordinator``  ``kind state leader`` (a peer's name) ``term is_leader``, and ``faults``: what is
                 wrong with the cluster's documents there, by path
``members``      by name: ``incarnation roles address device driver``, and ``status``, host:port of this
``map``          ``serial``, and ``tables`` by name: ``size`` in float32 values, ``slices``, the
                 ``copies`` of each slice at least and ``target_replicas``, how many slices are
                 ``held`` here as the primary, and with held ones ``step applied repeated refused
                 staleness``, and ``stopped``, why it takes no more updates, else null
``run``          null without a run; on the peer with the run's scheduler, and on its driver, the
                 result of `paramserver.scheduler.report.describe`; on other peers ``run``, its name,
                 and ``at``, the name of the peer with the scheduler. The driver adds ``output``, the
                 run's folder, and before the run begins has only ``waits_for``, what it waits for
``last_run``     between two runs: what ``run`` was of the last one, and ``ended``, in Unix seconds

The ``curves`` of a run have at most 128 points each, whatever its length: a point is the mean over its
examples. ``events`` are the latest 64, ``at`` so many seconds since the attempt began.

JSON has no NaN and no infinity: such a number is null in the document. Metrics keep it.
"""
