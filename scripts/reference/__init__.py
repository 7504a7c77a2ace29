"""Generates the reference from the code, as Markdown that is committed and can be read in a clone.

``scripts/docs update`` runs this package, and a test of the default tier checks that it has run.

pages      finds the generated blocks of a page, and fills them; start reading here
tables     the keys of a pydantic model, and Prometheus metrics
commands   the usage, options and examples of commands
api        the signatures and docstrings of functions and classes
markdown   converts the prose of the code to Markdown
"""
