"""Prepared data on disk: checksummed blocks, their manifest, and the cache that holds them."""
