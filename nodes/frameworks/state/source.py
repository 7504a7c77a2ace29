"""Finds out from a script's source which variables carry a value out of some of its lines.

Only some workers execute the loop over microbatches, or the code under ``if run.is_main``. What that
code leaves in a variable differs between the workers, and no comparison of their models would show it.

The analysis reads statements in the order of the source, as if all branches were taken. It follows
calls of functions and of methods of ``self`` that are defined in the same file.
"""

from __future__ import annotations

import ast
import linecache
from collections.abc import Iterable, Iterator
from functools import cache
from typing import Any, Literal, NamedTuple

Variable = tuple[str, ...]
"""A name, followed by attributes and by string keys. ``self.sums["loss"]`` is (self, sums, [loss])."""

_UPDATES = {"append", "extend", "insert", "update", "add", "add_batch", "add_", "mul_", "lerp_"}
_MOVES = {"to", "cuda", "cpu", "train", "eval"}
"""With these methods, ``x = x.to(device)`` gives ``x`` no new value."""
_CLOCKS = {"time", "perf_counter", "monotonic", "now"}
_SCOPES = (ast.FunctionDef, ast.Lambda, ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp)


class Access(NamedTuple):
    """One use of a variable. An "update", such as ``append``, and a "next" both read and write it."""

    variable: Variable
    line: int
    kind: Literal["read", "write", "update", "next"]

    @property
    def name(self) -> str:
        """The variable, about as the source spells it."""
        return ".".join(self.variable).replace(".[", "[")


class Flow(NamedTuple):
    """What some lines do with variables.

    Attributes:
        reads: Their reads of values that come from elsewhere, or from their own last execution.
        writes: All their changes, each with the first read that can see it afterward, or None.
    """

    reads: list[Access]
    writes: dict[Access, Access | None]


@cache
def parse(filename: str) -> ast.Module:
    """Return the syntax tree of a file. It is empty if the file is missing or has been broken."""
    try:
        return ast.parse("".join(linecache.getlines(filename)))
    except (SyntaxError, ValueError):
        return ast.Module([], [])


def lines_of(node: Any) -> range:
    """Return the lines of a statement or expression."""
    return range(node.lineno, node.end_lineno + 1)


@cache
def loop_at(filename: str, line: int) -> range:
    """Return the lines of the ``for`` statement that starts to iterate at a line, if there is one."""
    loops = (node for node in ast.walk(parse(filename)) if isinstance(node, ast.For))
    return next((lines_of(n) for n in loops if n.lineno <= line < lines_of(n.iter).stop), range(0))


@cache
def flow_of(filename: str, line: int, lines: range) -> Flow:
    """Analyze ``lines`` of the function or module to which ``line`` belongs."""
    tree = parse(filename)
    functions = [node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef)]
    scope: Any = [tree, *(one for one in functions if line in lines_of(one))][-1]
    names = [one.name for one in functions]
    known = {one.name: one for one in functions if names.count(one.name) == 1}
    for outer in ast.walk(tree):  # of several with one name, the innermost visible one counts
        is_scope = isinstance(outer, ast.FunctionDef | ast.ClassDef)
        if outer is tree or (is_scope and line in lines_of(outer)):
            children = [*ast.iter_child_nodes(outer)]
            known |= {one.name: one for one in functions if one in children}
    found = list(_accesses(scope.body, known))
    after = [one for one in found if one.line >= lines.stop]
    inside, paths = [one for one in found if one.line in lines], [after]
    for loop in ast.walk(scope):
        if isinstance(loop, ast.For | ast.While) and line in (span := lines_of(loop)):
            # A `for` statement evaluates its iterable only before the first iteration.
            header = span[: lines_of(loop.iter).stop - span[0]] if hasattr(loop, "iter") else ()
            again = [
                a for a in found if a.line in span and (a.line not in header or a.kind == "write")
            ]
            if span == lines:
                inside = again
            else:
                paths.append(
                    [one for one in again if one.line >= lines.stop]
                    + [one for one in again if one.line < lines.start]
                )
    reads = [one for one in inside if _first_read(inside, one.variable)]
    writes = {
        one: next(
            filter(None, (_first_read(path, one.variable) for path in [inside, *paths])), None
        )
        for one in inside
        if one.kind != "read"
    }
    return Flow(reads, writes)


def _first_read(accesses: Iterable[Access], variable: Variable) -> Access | None:
    """Return the first access that reads a variable, unless the variable is assigned before that."""
    for one in accesses:
        length = len(one.variable)
        is_outer = variable[:length] == one.variable
        if one.kind == "write" and is_outer:
            return None
        # A dict is read with all its entries, but `self` is not read with all its attributes.
        is_read = one.variable[: len(variable)] == variable or (
            is_outer and "[" in variable[length]
        )
        if one.kind != "write" and is_read:
            return one
    return None


def _variable(node: Any) -> Variable:
    """Return the variable that an expression names, or () if it names none."""
    match node:
        case ast.Name(name):
            return (name,)
        case ast.Attribute(owner, name) if outer := _variable(owner):
            return (*outer, name)
        case ast.Subscript(owner, ast.Constant(str(key))) if outer := _variable(owner):
            return (*outer, f"[{key}]")
    return ()


def _accesses(nodes: Iterable[Any], functions: dict[str, Any]) -> Iterator[Access]:
    """Yield the accesses of some nodes in the order of their evaluation."""
    for node in nodes:
        stores = not isinstance(getattr(node, "ctx", ast.Load()), ast.Load)
        if variable := _variable(node):
            yield Access(variable, node.lineno, "write" if stores else "read")
            continue
        if isinstance(node, _SCOPES):
            yield from (one for one in _outer_accesses(node, {}, {}) if one.kind == "read")
            continue
        first = [getattr(node, name) for name in ("iter", "value") if getattr(node, name, None)]
        parts = sorted(ast.iter_child_nodes(node), key=lambda part: part not in first)
        found = list(_accesses(parts, functions))
        match node:
            case ast.Assign([target], ast.Call(ast.Attribute(owner, name))) if (
                name in _MOVES and _variable(target) == _variable(owner) != ()
            ):
                found.pop()
            case ast.AugAssign(target) if variable := _variable(target):
                found.insert(0, Access(variable, node.lineno, "read"))
            case ast.Subscript(owner) if stores and (variable := _variable(owner)):
                found.append(Access(variable, node.lineno, "update"))
            case ast.Expr(ast.Call(ast.Attribute(owner, name), [_, *_]) as call) | ast.Expr(
                ast.Call(ast.Attribute(owner, name), [], [_, *_]) as call
            ) if name in _UPDATES and (variable := _variable(owner)):
                found.append(Access(variable, call.lineno, "update"))
            case ast.Expr(
                ast.Call(ast.Name("shuffle") | ast.Attribute(attr="shuffle"), [items])
            ) if variable := _variable(items):
                found.append(Access(variable, node.lineno, "update"))
            case ast.Call(ast.Name("next"), [iterator, *_]) if variable := _variable(iterator):
                found.append(Access(variable, node.lineno, "next"))
            case ast.Call(ast.Name(name) | ast.Attribute(ast.Name("self"), name)) if (
                name in functions
            ):
                found += _call(node, name, functions)
        is_simple = isinstance(node, ast.stmt) and not hasattr(node, "body")
        if is_simple and any(
            _is_clock(one) for one in ast.walk(node)
        ):  # a timer is each worker's own
            found = [one for one in found if one.kind == "read"]
        yield from found


def _is_clock(node: ast.AST) -> bool:
    return (
        isinstance(node, ast.Call)
        and not node.args
        and bool(_CLOCKS & {*_variable(node.func)[-1:]})
    )


def _call(call: ast.Call, name: str, functions: dict[str, Any]) -> list[Access]:
    """Return what a called function does to the caller's variables, at the line of the call."""
    passed = [call.func.value, *call.args] if isinstance(call.func, ast.Attribute) else call.args
    arguments = {
        p.arg: _variable(a) for p, a in zip(functions[name].args.args, passed, strict=False)
    }
    others = {key: one for key, one in functions.items() if key != name}
    found = _outer_accesses(functions[name], arguments, others)
    return [one._replace(line=call.lineno) for one in found]


def _outer_accesses(
    scope: Any, arguments: dict[str, Variable], functions: dict[str, Any]
) -> Iterator[Access]:
    """Yield an inner scope's accesses to outer variables, also through the given arguments."""
    nodes = list(ast.walk(scope))
    own = {n.id for n in nodes if isinstance(n, ast.Name) and not isinstance(n.ctx, ast.Load)}
    own -= {name for n in nodes if isinstance(n, ast.Global | ast.Nonlocal) for name in n.names}
    parameters = {n.arg for n in nodes if isinstance(n, ast.arg)}
    for one in _accesses(ast.iter_child_nodes(scope), functions):
        root, *rest = one.variable
        if root not in own and (
            outer := arguments.get(root, () if root in parameters else (root,))
        ):
            yield one._replace(variable=(*outer, *rest))
