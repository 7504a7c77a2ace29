"""Replication of the scheduler: the primary sends its log of events to backups, which replay it.

The chain protocol itself is in `paramserver.cluster.chain`, and the leader chooses the members of the
chain in `paramserver.cluster.leader`.

    replicated_run    the log, and the rule that replies wait for it; no I/O; start reading here
    replica           sends batches of the log to the successor, and receives the predecessor's
"""
