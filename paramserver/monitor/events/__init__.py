"""Displays and records the events of a run.

The events themselves are defined in `paramserver.training.events`. Most classes here are sinks, which
are callables that receive each event.

- `progress` has the base class of displays and their shared formatting. Start reading there.
- `progress_bar` draws in a terminal, and `progress_lines` prints plain lines.
- `plain_progress` has the modes of display, and the progress of a pass over rows.
- `event_log` writes ``events.jsonl``, and `history` collects the metrics of each epoch.
- `speed` words the explanation of a run's speed.
- `run_page` shows the run on the driver's status page.
- `mailbox` hands events to another thread.
- `peer_log` logs the cluster's and the runs' events on every peer.
"""
