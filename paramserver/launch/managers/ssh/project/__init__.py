"""Reads what a script's project needs, without running any of its code. Start at `discovery`.

discovery          finds the project's declaration, and follows its local dependencies
declaration        what all formats are translated into
pyproject          reads ``pyproject.toml`` and inline script metadata
requirements_file  reads ``requirements.txt``
locks              reads the versions in a lock file
imports            reads import statements, for a project that declares nothing
installed          looks packages up in this Python's environment
"""
