"""Replication of the scheduler: a run's command log is chain-replicated to backups."""
