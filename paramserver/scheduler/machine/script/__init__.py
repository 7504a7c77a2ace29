"""The state machine of a run whose workers execute a script."""
