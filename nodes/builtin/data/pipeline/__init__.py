"""Declarative preprocessing of tabular data: from Arrow columns to a model's named input features.

`config` declares the steps, `fitting.fit_pipeline` fits them and the defaults to training rows, and
the resulting `fitted.FittedPipeline` transforms record batches. `inference` decides the types
of the columns, `unix_times` finds the numbers that are dates, and `inputs` reads them. An array is a
single vector column, which needs only `scaling`. That module and `config` do not import pyarrow.

`defaults` chooses the steps for columns that have none, and `sparse_choice` decides whether the data
needs a sparse model. `operations` implements the steps, `values` has the forms that columns take
between them, and `hashing` computes ids. Splitting and labels are handled in `tabular`.

A new step needs its keys in `config`, and an `ColumnOperation` in the union of `fitted`.
"""
