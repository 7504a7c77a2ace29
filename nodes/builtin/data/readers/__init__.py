"""Parses files and in-memory data. The readers know nothing about features, labels or models.

`tabular` reads CSV, JSON Lines, Parquet, LIBSVM and data frames. `numpy_files` and `idx` read arrays,
and `text_files` decodes text. `in_memory` recognizes the objects that a program can pass as data.
`download` fetches the built-in datasets, and `decompression` limits what a compressed file may expand
to.

Column types are inferred in `pipeline`, and images are decoded in `images`.
"""
