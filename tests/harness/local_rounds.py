"""Runs a script alone in the test's process, with the settings of a run."""

import contextlib
from collections.abc import Iterator
from unittest import mock

from nodes.frameworks.group import LocalGroup
from nodes.frameworks.loop.script import script_of
from nodes.frameworks.settings import load_script_config


@contextlib.contextmanager
def script_with(*sets: str) -> Iterator[None]:
    """Let the block be the only worker of a run with these ``--set`` options."""
    group = LocalGroup()
    group.settings = load_script_config(sets, {})
    script_of.cache_clear()
    try:
        with mock.patch("nodes.frameworks.loop.script.current_group", return_value=group):
            yield
    finally:
        script_of.cache_clear()
