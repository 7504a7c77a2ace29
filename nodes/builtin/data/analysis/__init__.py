"""Implements `paramserver analyze`, which reports what data holds and how training would use it.

`tabular` analyzes data with columns, and `dataset` analyzes images, arrays and text. Both return a
`report.Analysis`, which `text` formats for a terminal. `leaks` finds columns that reveal the label.

The rules for types and steps are in `pipeline`, and this package only reports their outcome. Start with
`tabular.analyze_tabular`.
"""
