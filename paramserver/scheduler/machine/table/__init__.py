"""The state machine of a run whose weights are in a table on the shards."""
