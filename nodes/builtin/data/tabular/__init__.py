"""From parsed rows, through the pipeline, to a dataset or to a trained model's inputs.

Importing a module of this package loads Arrow.
"""
