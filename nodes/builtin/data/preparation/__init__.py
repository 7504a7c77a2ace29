"""Turns examples of any format into a cached `Dataset`: splits, shuffles and writes them.

`caching.load_prepared` decides whether that work is needed, and `writer.BlockWriter` does it.
`splitting` assigns rows to the training, validation and test splits, and `shifts` adds shifted copies
of images. The rows arrive here already encoded by their source, and `blocks` reads them back.
"""
