"""Sparse tables on a shard: their storage, versions and optimizers."""
