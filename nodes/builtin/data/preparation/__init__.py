"""Turns examples of any format into a cached `Dataset`: splits, shuffles and writes them.

`caching.load_prepared` decides whether that work is needed, and `writer.BlockWriter` does it.
"""
