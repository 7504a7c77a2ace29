"""Has one `PartReader` for each file format of tabular data.

`delimited` reads CSV and TSV, with `dialect` to detect the delimiter and the header, and `records` to
repair irregular files. `json_lines` and `libsvm` read their files through `lines`, and `parquet` reads
Parquet. A new format also needs an entry in `readers.tabular.files`, and its suffixes in `data.config`.
"""
