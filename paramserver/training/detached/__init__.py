"""Runs that outlive their submitter: they are kept in ``cluster.storage``, and driven by shards."""
