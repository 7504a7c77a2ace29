"""Passes parsed rows through the pipeline, to make a dataset or the inputs of a trained model.

Start with `source.TabularSource`. It calls `training` to prepare a dataset, and `model_inputs` to
read data for a trained model. Both use `rows`, which applies the policies for missing and bad values.

`opening`, `sql` and `in_memory` open the data. `selection` chooses its columns, `labels` encodes the
label, and `task_inference` tells classes from regression targets. `image_paths` finds the files that
cells name, and `fine_tuning` extends the pipeline of an earlier model.

Files are parsed in `readers.tabular`, and the preprocessing steps are in `pipeline`. Importing a
module of this package loads Arrow.
"""
