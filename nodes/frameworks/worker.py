"""Runs the peer of a script's worker."""

from nodes.frameworks.compute import ScriptBackend
from nodes.frameworks.description import Description
from paramserver.errors import UserError


def join_run(description: Description, backend: ScriptBackend) -> None:
    """Start this copy's peer in a background thread."""
    raise UserError("start this script with `paramserver run`")
