"""Reads what a script's project needs, without running any of its code. Start at `discovery`.

discovery          finds the project's declaration, and follows its local dependencies
declaration        what all formats are translated into
pyproject          reads ``pyproject.toml`` and inline script metadata
requirements_file  reads ``requirements.txt``
locks              reads the versions in a lock file
imports            reads import statements, for a project that declares nothing
installed          looks packages up in this Python's environment

pip and uv resolve and install on the hosts, but cannot do this reading. Without a lock file they need
an index to list a project's requirements, and the user's machine may reach none. With one, `uv export`
(as of 0.13) offers one package's index to all packages, or may download files to write ``pylock.toml``.
It also lists the dependencies of the locked build of PyTorch, while each host chooses its own build.
"""
