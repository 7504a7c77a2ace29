"""Implements the pipeline's steps, each as a `ColumnOperation` that is fitted to one column.

Start with `interface.ColumnOperation`. The other modules group the steps by the values that they work
on: `numbers`, `categories`, `dates`, `text`, `lists`, `images` and `ids`. A step's keys are declared
in `pipeline.config`, and the default steps are chosen in `pipeline.defaults`.
"""
