"""From parsed rows, through the pipeline, to a dataset or to a trained model's inputs.

Start with `source.TabularSource`. Importing a module of this package loads Arrow.
"""
