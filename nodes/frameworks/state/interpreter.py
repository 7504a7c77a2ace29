"""Two interventions in CPython that keep ordinary code right when several workers execute it.

`advance_counters` gives a worker that joins in the middle of an epoch the right index from
``enumerate``. `isolate_branch` keeps code that only the main worker runs from advancing the random
generators that all workers share, and notes the variables that it changes. Neither leaves
anything installed afterward.
"""

from __future__ import annotations

import ast
import ctypes
import dis
import functools
import gc
import inspect
import itertools
import sys
from types import CodeType, FrameType, GeneratorType
from typing import Any

from nodes.frameworks.state.frames import Changed, scope_of, write_back
from nodes.frameworks.state.framework import Generators
from nodes.frameworks.state.source import flow_of, lines_of, parse
from nodes.frameworks.state.trees import is_user_file
from paramserver.errors import UserError

_COUNTERS = (type(iter(range(0))), itertools.count)


def advance_counters(iterator: object, count: int) -> list[Any]:
    """Make the iterators around ``iterator`` behave as if it had already yielded ``count`` items.

    In ``enumerate(tqdm(run.steps(loader)))``, the progress bar is a generator that is running now, so
    it is on the call stack. The ``enumerate`` refers to it, which the garbage collector knows. Call
    this function while ``iterator`` computes its first item.

    Returns:
        The built-in iterators among them.

    Raises:
        UserError: One of the iterators has a position that cannot be set.
    """
    pending = [(iterator, True)]  # each iterator, and whether it yields exactly the same items
    frame = sys._getframe(1)
    while frame.f_back and (
        frame.f_code.co_flags & inspect.CO_GENERATOR or not is_user_file(frame.f_code.co_filename)
    ):
        if frame.f_code.co_flags & inspect.CO_GENERATOR:
            same = pending[-1][1] and not is_user_file(frame.f_code.co_filename)
            owners = [one for one in gc.get_referrers(frame) if type(one) is GeneratorType]
            pending += [
                (one, same) for one in owners if one.gi_frame is frame and one is not iterator
            ]
            if frame.f_code.co_qualname == "tqdm.__iter__" and "n" in (names := frame.f_locals):
                names["self"].update(count)
                names["n"] = names["last_print_n"] = names["n"] + count
                write_back(frame)
        frame = frame.f_back
    for inner, same in pending:
        referrers = gc.get_referrers(inner)
        # A zip or a map keeps its iterators in a tuple.
        tuples = [one for one in referrers if type(one) is tuple and all(map(_is_iterator, one))]
        for wrapper in referrers + (gc.get_referrers(*tuples) if tuples else []):
            cls = type(wrapper)
            if cls in (enumerate, zip, map, filter) or cls.__module__ == "itertools":
                if not (same and _advance(wrapper, inner, count)):
                    raise UserError(
                        f"this worker continues a loop at item {count}, but cannot move the "
                        f"{cls.__name__}() around it there: apply {cls.__name__}() to the data that "
                        "you pass to the run, or count with run.step or with a plain enumerate()"
                    )
                pending.append((wrapper, True))
    return [one for one, _ in pending if type(one) in (enumerate, zip, map)]


def index_of(counter: enumerate[Any]) -> ctypes.c_ssize_t:
    """Return the index that an ``enumerate`` gives its next item, as a value that can be changed."""
    # It reads its index, the first field of its C structure, after the item has arrived.
    return ctypes.c_ssize_t.from_address(id(counter) + object.__basicsize__)


def _is_iterator(value: object) -> bool:
    return hasattr(type(value), "__next__")


def _advance(wrapper: Any, inner: object, count: int) -> bool:
    """Advance a built-in iterator that is waiting for an item of ``inner``, or return False."""
    if type(wrapper) is enumerate:
        index = index_of(wrapper)
        if index.value != wrapper.__reduce__()[1][1]:
            return False
        index.value += count
        return True
    if type(wrapper) not in (zip, map):
        return False
    # The iterators before `inner` have already given their first item, so only later ones can move.
    first, *others = next(one for one in gc.get_referents(wrapper) if type(one) is tuple)
    if first is not inner or not all(type(other) in _COUNTERS for other in others):
        return False
    for other in others:
        next(itertools.islice(other, count, count), None)
    return True


def isolate_branch(frame: FrameType, generators: Generators, changed: Changed) -> None:
    """Restore the generators when ``frame`` leaves the code that its current ``if`` guards.

    Call this while the frame tests a value that is true only in the main worker. It does nothing in
    any other kind of statement, in a branch that is already isolated, or under a debugger or a coverage
    tool. If the code there draws random numbers, the comparison of the generators reports it.

    Args:
        frame: The frame.
        generators: The shared generators.
        changed: Receives each variable that the code changes for later use.
    """
    if sys.gettrace() is not None or not (
        lines := _guarded_lines(frame.f_code, frame.f_code.co_filename, frame.f_lasti)
    ):
        return
    before, writes = generators.get(), _lasting_writes(frame, lines)
    changed.update(writes.get(frame.f_lineno, ()))  # the branch may be on the line of its test

    def watch(frame: FrameType, event: str, _: object) -> Any:
        changed.update(writes.get(frame.f_lineno, ()) if event == "line" else ())
        if event == "return" or (event == "line" and frame.f_lineno not in lines):
            frame.f_trace = None
            if sys.gettrace() is getattr:
                sys.settrace(None)
            generators.set(before)

    frame.f_trace = watch
    # A frame is traced only while there is a global trace function. getattr(frame, "call", None)
    # declines every new frame, and is no Python code that torch.compile could try to compile.
    sys.settrace(getattr)


def _lasting_writes(frame: FrameType, lines: range) -> dict[int, Changed]:
    """Return for each line the variables that it changes, and that may be read after ``lines``."""
    found: dict[int, Any] = {}
    writes = flow_of(frame.f_code.co_filename, frame.f_lineno, lines).writes
    assigned = {one.variable[0] for one in writes if one.kind == "write" and not one.variable[1:]}
    for (variable, line, kind), read in writes.items():
        if read is not None or (len(variable) > 1 and variable[0] not in assigned):
            found.setdefault(line, {})[scope_of(frame, variable), variable] = kind != "write"
    return found


@functools.lru_cache(256)
def _guarded_lines(code: CodeType, path: str, offset: int) -> range:
    """Return the lines that run only if the value that is tested at a bytecode offset is true."""
    loads = [
        one.positions
        for one in dis.get_instructions(code)
        if one.offset < offset and one.opname != "EXTENDED_ARG"
    ]
    tree = parse(path)
    end = (loads[-1].end_lineno, loads[-1].end_col_offset) if loads and loads[-1] else None
    for node in (node for node in ast.walk(tree) if isinstance(node, ast.If)):
        if _implies(node.test, True, end):
            return range(node.lineno, lines_of(node.body[-1]).stop)
        if _implies(node.test, False, end):
            last = lines_of(node).stop
            if isinstance(node.body[-1], ast.Return):
                return range(sys.maxsize)
            if isinstance(node.body[-1], ast.Continue):
                loops = [one for one in ast.walk(tree) if isinstance(one, ast.For | ast.While)]
                last = min(span.stop for span in map(lines_of, loops) if node.lineno in span)
            return range(node.lineno, last)
    return range(0)


def _implies(test: ast.expr, result: bool, end: object) -> bool:
    """Return True if ``test`` can have that result only if its operand that ends at ``end`` is true."""
    if isinstance(test, ast.UnaryOp) and isinstance(test.op, ast.Not):
        return _implies(test.operand, not result, end)
    if isinstance(test, ast.BoolOp):
        needs_all = isinstance(test.op, ast.And) == result
        return needs_all and any(_implies(operand, result, end) for operand in test.values)
    return result and (test.end_lineno, test.end_col_offset) == end
