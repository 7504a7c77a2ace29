"""Keeps a run's checkpoints on a second machine while the run trains on a single host.

- `keeper` runs in the driver, and decides whether and where a copy is needed. Start reading there.
- `sender` sends a copy to the `store` of a peer on another host; they exchange `messages`. A stored
  run's checkpoint is pushed to a daemon in the same way.
"""
