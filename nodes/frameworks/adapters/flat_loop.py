"""Checks a *flat* training loop, whose one ``for`` statement has both the forward pass and the update.

The body of such a loop runs once for each microbatch of this worker. Only the end of a step's last
iteration is the same in all workers, and there ``sync_gradients`` is true. So code that this flag does
not guard must have no lasting effect, and code after ``backward`` must not read the microbatch. Workers
with equal shares would all make the same mistake, so no comparison of them can notice one. This module
therefore reads the script's source.
"""

from __future__ import annotations

import ast
import builtins
import functools
import linecache
import re
from collections.abc import Callable, Iterable
from itertools import takewhile
from types import FrameType
from typing import Any, NamedTuple

from nodes.frameworks.state.source import Flow, flow_of, lines_of, parse
from paramserver.errors import UserError

_GUARD = "under `if accelerator.sync_gradients:`, after backward()"
_MESSAGES = ("print", "debug", "info", "warning")
_REPEATABLE = (*_MESSAGES, "train", "parameters", "empty_cache", "synchronize")
_PURE_MODULES = ("torch", "numpy", "math", "os", "time")
_BLOCKS = (ast.stmt, ast.ExceptHandler, ast.match_case)


@functools.lru_cache(256)
def _enclosing(filename: str, line: int) -> list[Any]:
    """Return the module and the statements that contain a line, from the outermost one inward."""
    module = parse(filename)
    statements = (node for node in ast.walk(module) if isinstance(node, ast.stmt))
    return [module, *(one for one in statements if line in lines_of(one))]


def only_main_comes_to(frame: FrameType | None) -> bool:
    """Return True if a frame or one of its callers is in code that ``is_main_process`` guards."""
    if frame is None:
        return False
    around = _enclosing(frame.f_code.co_filename, frame.f_lineno)
    earlier = (
        n for one in around[1:] for n in getattr(one, "body", ()) if n.lineno < frame.f_lineno
    )
    exits = [n for n in earlier if isinstance(n, ast.If) and isinstance(n.body[-1], ast.Return)]
    tests = (ast.unparse(one.test) for one in around + exits if isinstance(one, ast.If))
    return any(re.search(r"is_(local_)?main", test) for test in tests) or only_main_comes_to(
        frame.f_back
    )


def find_loop(frame: FrameType) -> FlatLoop | None:
    """Return the ``for`` statement for which a frame asks for an item, if that calls ``backward``."""
    filename = frame.f_code.co_filename
    *outer, loop = _enclosing(filename, frame.f_lineno)
    if not (isinstance(loop, ast.For) and _calls(loop, "backward")):
        return None
    scopes = [one for one in outer if isinstance(one, ast.Module | ast.FunctionDef)]
    return FlatLoop(loop, scopes[-1], filename, frame)


class FlatLoop(NamedTuple):
    """A ``for`` statement that calls ``backward``, with its function or module, and its frame."""

    statement: ast.For
    scope: ast.AST
    filename: str
    frame: FrameType

    @property
    def accumulates(self) -> bool:
        """True if the loop calls ``accumulate``."""
        return _calls(self.statement, "accumulate")

    def hidden_flow(self) -> Flow:
        """Return what the body reads up to ``backward``, and what its function calls change."""
        calls = (one for one in _statements(self.statement) if _calls(one, "backward"))
        lines = range(self.statement.body[0].lineno, max(one.lineno for one in calls) + 1)
        reads, writes = flow_of(self.filename, lines.start, lines)
        source = functools.partial(linecache.getline, self.filename)
        return Flow(
            reads,
            {
                w: read
                for w, read in writes.items()
                if w.variable[-1].strip("[]") not in source(w.line)
            },
        )

    def value_of(self, expression: str) -> object:
        """Return the value of a dotted name, such as "self.optimizer", or None."""
        first, *rest = expression.split(".")
        value = self.frame.f_locals.get(first, self.frame.f_globals.get(first))
        return functools.reduce(lambda owner, key: getattr(owner, key, None), rest, value)

    def check(self, is_gated: Callable[[object], bool], *, indexed: bool, batches: int) -> None:
        """Refuse whatever would depend on this worker's share of the microbatches.

        Args:
            is_gated: Tells whether any iteration may call an object's methods, as it may call those
                of a prepared optimizer.
            indexed: True if the loop's first variable is the index of an ``enumerate``.
            batches: The number of batches in a step.

        Raises:
            UserError: The message lists all such lines, with what to change.
        """
        loop = self.statement
        index = _names(getattr(loop.target, "elts", [])[:1], ast.Store) if indexed else set()
        body = _Body(self, is_gated, batches, index)
        body.visit(loop.body, _Context())
        for node in _statements(self.scope):
            if node.lineno > (loop.end_lineno or 0):
                body.refuse_own(node, _names(_head(node), ast.Load))
                body.own -= _names(_head(node), ast.Store)
        if body.problems:
            lines = (f"line {line}: {advice}" for line, advice in sorted(body.problems.items()))
            raise UserError(
                f"the loop at {self.filename}:{loop.lineno} runs once for each microbatch of a worker, "
                f"so these lines must change: {'; '.join(lines)}"
            )


class _Context(NamedTuple):
    """What encloses a statement of the loop's body.

    Attributes:
        is_guarded: True under ``sync_gradients``.
        tested: The variables of the enclosing conditions.
        is_nested: True in an inner loop.
    """

    is_guarded: bool = False
    tested: frozenset[str] = frozenset()
    is_nested: bool = False


class _Body:
    """Follows the loop's body in the order of the source.

    Attributes:
        own: The variables that describe only this worker's latest microbatch.
        problems: What to change, by line.
    """

    def __init__(
        self, loop: FlatLoop, is_gated: Callable[[object], bool], batches: int, index: set[str]
    ) -> None:
        self._loop, self._is_gated, self._batches, self._index = loop, is_gated, batches, index
        # These are the variables that any iteration may have set so far.
        self._assigned = _names([loop.statement.target], ast.Store)
        self.own = self._assigned - index
        self._inherited: set[str] = set()  # those that it has read before that
        self._is_after = False  # whether it has called backward()
        self.problems: dict[int, str] = {}

    def visit(self, nodes: Iterable[Any], context: _Context) -> None:
        """Check some statements, and those within them."""
        for node in nodes:
            reads, stores = _names(_head(node), ast.Load), _names(_head(node), ast.Store)
            reads |= stores if isinstance(node, ast.AugAssign) else set()
            if isinstance(node, ast.Expr) and _calls(node, "backward"):
                if self._is_after or context.is_nested:
                    self._refuse(
                        node, "add the losses for one backward(), or use paramserver.torch"
                    )
                self._is_after = True
                self.own -= set(map(ast.unparse, getattr(node.value, "args", [])[:1]))
                continue
            if "end_of_dataloader" in " ".join(map(ast.unparse, _head(node))):
                self._refuse(node, "compare an index with len(loader), not end_of_dataloader")
            if not context.is_guarded:
                self._inherited |= reads - self._assigned
                self._check_repeatable(node, reads, stores, context)
            if (
                node.lineno in self.problems
            ):  # once that line has changed, its variables are the step's
                stores = set()
            self._track(node, reads, stores, context)
            if isinstance(node, ast.If):
                inner = context._replace(tested=context.tested | reads)
                is_guarded = context.is_guarded or (self._is_after and _is_guard(node.test))
                self.visit(node.body, inner._replace(is_guarded=is_guarded))
                self.visit(node.orelse, inner)
            else:
                is_nested = context.is_nested or isinstance(node, ast.For | ast.While)
                self.visit(_blocks(node), context._replace(is_nested=is_nested))

    def _track(self, node: Any, reads: set[str], stores: set[str], context: _Context) -> None:
        """Note which variables a statement makes the microbatch's own."""
        if self._is_after:
            self.refuse_own(node, reads)
            # An earlier iteration may have taken this branch for its microbatch's loss.
            is_own = not context.is_guarded and context.tested & self._assigned - self._index
            self.own = self.own | stores if is_own else self.own - stores
        elif "sync_gradients" in " ".join(map(ast.unparse, _head(node))):
            self._refuse(node, "read sync_gradients after backward(), which sets it")
        elif (reads | context.tested) & self.own:
            self.own |= stores
        self._assigned |= set() if context.is_guarded else stores

    def _check_repeatable(
        self, node: Any, reads: set[str], stores: set[str], context: _Context
    ) -> None:
        """Refuse an unguarded statement that has a lasting effect."""
        is_after, is_update = self._is_after, isinstance(node, ast.AugAssign)
        if carried := stores if is_after and is_update else stores & self._inherited:
            self._refuse(node, f"change `{min(carried)}` {_GUARD}")
        heads = _head(node)
        if isinstance(node, ast.If) and _is_guard(node.test):  # what follows the flag is guarded
            heads = list(
                takewhile(lambda one: not _is_guard(one), getattr(node.test, "values", ()))
            )
        elif self._batches > 1 and (index := reads & self._index):
            self._refuse(node, f"read `{min(index)}` {_GUARD}")
        for part in (one for head in heads for one in ast.walk(head)):
            match part:
                case ast.Attribute(ctx=ast.Store()) | ast.Subscript(ctx=ast.Store()):
                    name = ast.unparse(part)
                    lasts = is_update or reads & self.own or ast.unparse(node).count(name) > 1
                    if is_after or (lasts and _root(name) not in self.own):
                        self._refuse(node, f"change `{name}` {_GUARD}")
                case ast.Call(ast.Name("next"), [ast.Name() | ast.Attribute(), *_]):
                    self._refuse(node, "take all data from the loop's own loader, not from next()")
                case ast.Call(called) if self._may_keep_state(ast.unparse(called), node):
                    self._refuse(node, f"call {ast.unparse(called)}() {_GUARD}")
        match node:
            case ast.Break() | ast.Continue() if context.is_nested:
                pass
            case ast.Break() | ast.Continue() | ast.Return():
                # A condition that only guarded code changes cannot turn true in the middle of a step.
                varies = not context.tested or context.tested & self._assigned
                if not is_after or (varies and not isinstance(node, ast.Continue)):
                    self._refuse(node, f"`{type(node).__name__.lower()}` only {_GUARD}")
            case ast.Expr(ast.Call(function)) if self._lasts(ast.unparse(function), reads):
                self._refuse(node, f"call {ast.unparse(function)}() {_GUARD}")

    def _may_keep_state(self, function: str, node: Any) -> bool:
        """Return True for a call within an expression that may count how often it is made."""
        value_of, (owner, _, name), root = (
            self._loop.value_of,
            function.rpartition("."),
            _root(function),
        )
        if not self._is_after:  # here, only a metric can be told from a part of the model
            return hasattr(value_of(function), "compute")
        is_pure = root in {"", *vars(builtins), *self._assigned} or name in _REPEATABLE
        is_pure |= getattr(value_of(root), "__name__", None) in _PURE_MODULES
        return not (is_pure or isinstance(node, ast.Raise) or self._is_gated(value_of(owner)))

    def _lasts(self, function: str, reads: set[str]) -> bool:
        """Return True unless any iteration may call a function with these variables."""
        owner, _, name = function.rpartition(".")
        if name in ("step", "update") and not self._is_after:
            return _root(owner) not in self.own
        if self._is_gated(self._loop.value_of(owner)):
            clips_part = name.startswith("clip_grad") and self._batches > 1
            return clips_part or (name in ("log", "print") and bool(reads & self.own))
        if self._is_after:
            return name not in _REPEATABLE or bool(reads & self._assigned - self._index)
        is_outside = owner and _root(owner) not in self.own and not function.endswith("run.log")
        return bool((is_outside or name in _MESSAGES) and reads & self.own)

    def refuse_own(self, node: Any, reads: set[str]) -> None:
        """Refuse a statement if it reads a microbatch's variable."""
        if names := reads & self.own:
            self.problems[node.lineno] = (
                f"`{min(names)}` has only one microbatch, so read the variable that backward() got, or "
                "accelerator.batch.metrics for what accelerator.run.log() got before it"
            )

    def _refuse(self, node: Any, advice: str) -> None:
        self.problems.setdefault(node.lineno, advice)


def _blocks(node: ast.AST) -> list[Any]:
    return [one for one in ast.iter_child_nodes(node) if isinstance(one, _BLOCKS)]


def _head(node: ast.AST) -> list[ast.AST]:
    """Return the parts of a statement, without the statements within it."""
    return [one for one in ast.iter_child_nodes(node) if not isinstance(one, _BLOCKS)]


def _statements(parent: ast.AST) -> Iterable[Any]:
    """Yield the statements of a function or module, in the order of the source."""
    for node in _blocks(parent):
        if not isinstance(node, ast.FunctionDef | ast.ClassDef):
            yield from [node] * isinstance(node, ast.stmt)
            yield from _statements(node)


def _is_guard(test: ast.AST) -> bool:
    """Return True if a condition is false whenever ``sync_gradients`` is."""
    if isinstance(test, ast.BoolOp):
        return (any if isinstance(test.op, ast.And) else all)(map(_is_guard, test.values))
    return getattr(test, "attr", None) == "sync_gradients"


def _calls(parent: ast.AST, method: str) -> bool:
    calls = (node for node in ast.walk(parent) if isinstance(node, ast.Call))
    return any(getattr(call.func, "attr", None) == method for call in calls)


def _root(expression: str) -> str:
    return re.split(r"\W", expression)[0]


def _names(parts: Iterable[ast.AST], context: type) -> set[str]:
    """Return the variables that expressions read or set, except in comprehensions and lambdas."""
    nodes = [node for part in parts for node in ast.walk(part)]
    targets = [node.target for node in nodes if isinstance(node, ast.comprehension)]
    bound = {n.id for target in targets for n in ast.walk(target) if isinstance(n, ast.Name)}
    bound |= {node.arg for node in nodes if isinstance(node, ast.arg)}
    return {n.id for n in nodes if isinstance(n, ast.Name) and isinstance(n.ctx, context)} - bound
