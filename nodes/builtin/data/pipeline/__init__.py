"""Declarative preprocessing of tables: from Arrow columns to a model's named input features.

`config` declares the steps, `fitting.fit_pipeline` fits them and the defaults to training rows, and
the resulting `fitted.FittedPipeline` transforms record batches. Only `config` avoids importing pyarrow.

A new step needs its keys in `config`, an `Operation` in the union of `fitted`, and an entry in
`fitting.FITTERS`.
"""
