"""Chain replication of table slices, so that no acknowledged update is lost when a shard fails."""
