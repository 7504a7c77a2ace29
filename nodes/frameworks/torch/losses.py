"""Reads from a loss's autograd graph by which number its sum was divided.

The mean over a step is the mean of its microbatches' means only if each is weighted by its divisor.
That is the number of examples, unless the loss ignores, selects or weights some of its terms.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

import torch

_FACTORS = ("MulBackward", "DivBackward", "NegBackward", "ToCopyBackward", "CloneBackward")
_MEAN, _SUM = 1, 2
"""The values of PyTorch's enumeration ``Reduction``."""
_MAX_DEPTH = 8
"""The most operations between a selection by a mask and the mean of the selected elements."""


class Divisor(NamedTuple):
    """What the graph says about a loss.

    Attributes:
        weight: The divisor, or None for the number of examples.
        targets: The number of targets, if the divisor is the sum of their class weights instead.
        is_mean: True if the loss certainly contains no sum over the examples.
        is_mixed: True if it adds means whose divisors are not proportional, so that no weight is right.
    """

    weight: float | None = None
    targets: float | None = None
    is_mean: bool = False
    is_mixed: bool = False


def analyze(loss: Any) -> Divisor:
    """Analyze a scalar loss. Any divisor suits a term that is no mean, such as a weight penalty."""
    terms = list(terms_of(loss.grad_fn))
    means = [node for node, _ in terms if _reduction(node) == _MEAN]
    # Label smoothing adds a masked sum to the plain loss, and divides both by the same number.
    is_mean = bool(means) and all(
        node in means or _name(_first_input(node)).startswith("MaskedFill") for node, _ in terms
    )
    if len(terms) == 1 and _reduction(terms[0][0]) == _SUM and 0 <= terms[0][1] != 1:
        return Divisor(terms[0][1])
    own = [_own_divisor(node) for node in means]
    known = [one for one in own if one is not None]
    is_mixed = any(one.is_mixed for one in known) and len({one and one.weight for one in own}) > 1
    first = known[0] if known and len(known) == len(own) else Divisor()
    return first._replace(is_mean=is_mean, is_mixed=is_mixed)


def leaves_of(loss: Any) -> list[Any]:
    """Return the tensors that get a gradient from a loss."""
    nodes, seen = [loss.grad_fn], set()
    for node in nodes:
        new = [one for one in dict.fromkeys(_inputs(node)) if one not in seen]
        nodes += new
        seen.update(new)
    return [node.variable for node in nodes if _name(node) == "AccumulateGrad"]


def _name(node: Any) -> str:
    return type(node).__name__


def _first_input(node: Any) -> Any:
    return next(iter(_inputs(node)), None)


def _inputs(node: Any) -> list[Any]:
    return [one for one, _ in getattr(node, "next_functions", ()) if one is not None]


def _reduction(node: Any) -> int | None:
    kinds = {"Mean": _MEAN, "SumB": _SUM}
    return getattr(node, "_saved_reduction", kinds.get(_name(node)[:4]))


def terms_of(node: Any, divisor: float = 1.0) -> Iterator[tuple[Any, float]]:
    """Yield the nodes whose scalar results a loss adds up, each with the product of its divisors."""
    name, inputs = _name(node), _inputs(node)
    is_of_scalar = name in ("MeanBackward0", "SumBackward0") and not node._saved_self_sym_sizes
    if name == "DivBackward0" and node.next_functions[1][0] is None:
        divisor *= float(node._saved_other)
    is_factor = len(inputs) == 1 and (is_of_scalar or name.startswith(_FACTORS))
    if is_factor or name.startswith(("AddBackward", "SubBackward", "RsubBackward")):
        for one in inputs:
            yield from terms_of(one, divisor)
    else:
        yield node, divisor


def _own_divisor(node: Any) -> Divisor | None:
    """Return a mean's divisor, unless it has the same number of terms for every example.

    Here ``is_mixed`` is True if some terms are indeed missing or weighted.
    """
    if _name(node).startswith("NllLoss"):
        weight, target = float(node._saved_total_weight), node._saved_target
        if node._saved_weight is None:
            return Divisor(weight, is_mixed=weight != target.numel())
        return Divisor(weight, float((target != node._saved_ignore_index).sum()), is_mixed=True)
    source = None if _name(node) == "MeanBackward1" else node  # which averages only some dimensions
    for _ in range(_MAX_DEPTH):
        source = _first_input(source)
        indices = source._saved_indices if _name(source) == "IndexBackward0" else ()
        if _name(source) == "MaskedSelectBackward0" or any(
            one is not None and one.dtype == torch.bool for one in indices
        ):
            count = getattr(node, "_saved_self_sym_numel", None)
            return Divisor(node._saved_self.numel() if count is None else count, is_mixed=True)
    return None
