"""Finds the variables that a script sets in its loop over microbatches, and reads after that loop.

Such a variable has only seen this worker's microbatches. For example, ``total += loss.item()`` in that
loop adds up half of the losses if there are two workers, and nothing in a worker without a microbatch.
No comparison of the workers can notice that, so this module reads the script's source.
"""

from __future__ import annotations

import ast
import linecache
import logging
from collections.abc import Iterator
from functools import cache

from paramserver.errors import UserError

log = logging.getLogger(__name__)

_SCOPES = (
    ast.Module,
    ast.FunctionDef,
    ast.Lambda,
    ast.ListComp,
    ast.SetComp,
    ast.DictComp,
    ast.GeneratorExp,
)


@cache
def check_loop(filename: str, line: int) -> None:
    """Check the ``for`` statement at a line of a source file, if the file can be read.

    A variable that depends on the loss is refused. Any other accumulator only gets a warning, because
    it may be meant for one worker, as a timer is.

    Raises:
        UserError: The code after the loop reads a microbatch's loss, or a value computed from it.
    """
    try:
        tree = ast.parse("".join(linecache.getlines(filename)))
    except (SyntaxError, ValueError):
        return
    for scope in (node for node in ast.walk(tree) if isinstance(node, _SCOPES)):
        for loop in _nodes(scope):
            if isinstance(loop, ast.For) and loop.lineno == line:
                _check(scope, loop, filename)


def _check(scope: ast.AST, loop: ast.For, filename: str) -> None:
    losses, accumulators = set[str](), set[str]()
    for node in _nodes(loop):
        match node:
            case ast.Call(ast.Attribute(attr="backward"), [loss, *_]) | (
                ast.Call(ast.Attribute(attr="accumulate")) as loss  # also JAX's gradient
            ):
                losses |= _names(loss, ast.Load) & _names(loop, ast.Store) - _names(
                    loop.target, ast.Store
                )
    for node in _nodes(loop):
        match node:
            case ast.AugAssign(ast.Name(name), value=value) | ast.Call(
                ast.Attribute(ast.Name(name), "append"), [value]
            ):
                (losses if losses & _names(value, ast.Load) else accumulators).add(name)
    later = [
        n for n in _nodes(scope) if isinstance(n, ast.Name) and n.lineno > (loop.end_lineno or 0)
    ]
    first_uses = {node.id: node for node in reversed(later)}
    for name, use in first_uses.items():
        if name in losses | accumulators and isinstance(use.ctx, ast.Load):
            problem = (
                f"{filename}:{use.lineno} reads `{name}`, which has only seen this worker's "
                "microbatches: after the loop over the batch, use batch.loss, or batch.metrics for "
                "what the loop has passed to run.log(), or run.grads in JAX"
            )
            if name in losses:
                raise UserError(problem)
            log.warning(problem)


def _nodes(parent: ast.AST) -> Iterator[ast.AST]:
    """Yield the nodes below ``parent`` in the order of the source, without those of inner scopes."""
    for node in ast.iter_child_nodes(parent):
        if not isinstance(node, _SCOPES):
            yield node
            yield from _nodes(node)


def _names(parent: ast.AST, context: type) -> set[str]:
    nodes = ast.walk(parent)
    return {n.id for n in nodes if isinstance(n, ast.Name) and isinstance(n.ctx, context)}
