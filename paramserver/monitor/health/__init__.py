"""Finds out what is wrong with a cluster, and which peer is the cause.

This package only reports problems. The leader in `paramserver.cluster` repairs them.

- `monitor` collects each peer's report and distributes the leader's assessment. Start reading there.
- `assessment` derives the problems from the reports and the cluster map.
- `row_usage` adds up the sizes of sparse tables.
"""
