"""Converts a script's saved state, without its framework.

The state consists of *nodes*, which are scalars or lists ``[kind, identity, detail, children]``; see
`nodes.frameworks.state.trees`. The detail of a mapping ends with its keys.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import msgpack

from paramserver.migrations.settings import Document

Node = Any


def migrate_script_state(version: int, tree: Document) -> None:
    """Convert the "tree" of a state file that has this ``version`` of the format."""
    if version >= 8:
        return
    loop = msgpack.unpackb(tree["loop"])
    progress = _entries(_entries(loop)["progress"])
    *_, phases = progress["phases"]
    for phase in phases:
        _remove(phase, "local_steps", "microbatches")
        for history in _entries(_entries(phase)["loops"]).values():
            _remove(history, "visits", "is_unverified", "metrics")
    _drop_outer_optimizers(tree, len(phases))
    if version == 6:
        _migrate_nodes([tree["objects"], tree["variables"], loop])
        *_, marks = progress["marks"]
        for mark in marks:
            if isinstance(mark, list):  # and not the value of a broadcast
                values = msgpack.unpackb(mark[3][1])
                _migrate_nodes(values)
                mark[3][1] = msgpack.packb(values)
    tree["loop"] = msgpack.packb(loop)


def _drop_outer_optimizers(tree: Document, phases: int) -> None:
    """Remove DiLoCo's optimizers, which each ``prepare`` has added after its arguments.

    An object's key is its place among all arguments, so those of later calls move down.
    """
    objects = tree["objects"]
    outer = [key for key, label, _, _ in objects if label == "OuterOptimizer"]
    if not outer or outer[-1] != max(key for key, *_ in objects):
        return
    before_latest = outer[-1] - sum(is_latest for _, _, is_latest, _ in objects)
    tree["objects"] = [
        [key - (phases - 1 if key > before_latest else sum(one < key for one in outer)), *rest]
        for key, *rest in objects
        if key not in outer
    ]


def _migrate_nodes(root: list[Node]) -> None:
    """Convert the gradients and the summaries of batches anywhere in a state of version 6."""
    for node in _lists(root):
        match node:
            case ["object", _, ["module" | "optimizer", _], [state]]:
                local = _entries(state).get("(local)")
                if local is not None and "grad" in _entries(local):
                    _add_gradient_histories(local)
            case ["sequence", _, ["nodes.frameworks.data.probes:BatchSummary", _], fields]:
                fields[1] = None  # the floats were summed with other signs, and cannot be compared


def _add_gradient_histories(local: Node) -> None:
    """Give each parameter an entry of its gradient, ``is_applied`` and ``is_always_cleared``."""
    entries = _entries(local)
    gradients = _entries(entries["grad"])
    names = list(_entries(entries["requires_grad"]))
    histories = [
        ["left out", True, True] if gradient == "spent" else [gradient, False, None]
        for gradient in map(gradients.get, names)
    ]
    children = [["sequence", 0, ["tuple", None], history] for history in histories]
    entries["grad"][2:] = [["dict", None, names], children]


def _lists(root: list[Node]) -> Iterator[list[Node]]:
    """Yield a list and all lists in it, each before its items are looked at."""
    pending = [root]
    while pending:
        node = pending.pop()
        yield node
        pending += [item for item in node if isinstance(item, list)]


def _entries(mapping: Node) -> dict[Any, Node]:
    """Return the children of a mapping whose keys are scalars."""
    _, _, (_, _, keys), children = mapping
    return dict(zip(keys, children, strict=True))


def _remove(mapping: Node, *keys: str) -> None:
    """Delete those of the ``keys`` that a mapping has."""
    kept = {key: child for key, child in _entries(mapping).items() if key not in keys}
    mapping[2][2] = list(kept)
    mapping[3] = list(kept.values())
