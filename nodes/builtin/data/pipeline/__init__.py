"""Declarative preprocessing of tabular data: from Arrow columns to a model's named input features.

`config` declares the steps, `fitting.fit_pipeline` fits them and the defaults to training rows, and
the resulting `fitted.FittedPipeline` transforms record batches. Only `config` avoids importing pyarrow.

A new step needs its keys in `config`, and an `Operation` in the union of `fitted`.
"""
