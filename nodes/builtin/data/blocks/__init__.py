"""Stores prepared examples on disk as checksummed blocks, and reads them back for training.

`block` defines the file format, and `manifest` lists the blocks of a dataset. All datasets are in
the directory of the `Cache`. `store` verifies, fetches and maps blocks, `split` copies their rows
into minibatches, and `order` decides which rows come next in an epoch. `serving` offers the files to
workers.

The blocks are written by `preparation`, which uses `scatter` to shuffle rows on disk and `statistics`
to summarize the targets. Start with `store.BlockStore` and `order.EpochOrder`.
"""
