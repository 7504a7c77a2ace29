"""Tests against heavy third-party packages; run them with ``scripts/test --integration``.

Every test in this directory gets the ``integration`` marker. To cover another package:

1. Add it to the ``integration`` extra in pyproject.toml and run ``scripts/pin``. Install system
   packages with ``ensure_package`` in ``scripts/test``.
2. Add one test that trains through the kill of a process, and check all else in the test's own
   process.
"""
