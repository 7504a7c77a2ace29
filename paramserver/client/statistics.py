"""Keeps the running statistics of batch normalization out of a table's trained weights.

No gradient updates them, so a shard's optimizer would leave them at their initial values, or decay
them. A sum of deltas would make a variance negative. Either way, the model would predict wrongly.
"""

import re

from paramserver.client.values import Arrays
from paramserver.errors import UserError

_NAMES = re.compile(r"running_var\b|moving_variance\b|\bbatch_stats\b")
"""What PyTorch, Keras and Flax call them."""


def _find_variance(arrays: Arrays) -> str | None:
    """Return the path of a running variance, if there is one.

    The values of a PyTorch ``state_dict`` may come as a list without names. There, each layer's
    statistics are a mean and a variance of one shape, and an integer that counts the batches.
    """
    paths = [*arrays]
    if named := next(filter(_NAMES.search, paths), None):
        return named
    for triple in zip(paths, paths[1:], paths[2:], strict=False):
        mean, variance, counter = (arrays[path] for path in triple)
        is_counter = triple[2].endswith("]") and counter.ndim == 0 and counter.dtype.kind == "i"
        if is_counter and mean.ndim == 1 and mean.shape == variance.shape and variance.all():
            return triple[1]
    return None


def refuse_statistics(table: str, arrays: Arrays, *, takes_gradients: bool) -> None:
    """Raise `UserError` if the ``arrays`` that a new table is to train include running statistics."""
    if (path := _find_variance(arrays)) is None:
        return
    line = f"create_table({table!r}, dict(model.named_parameters())"
    if takes_gradients:
        remedy = f"{line}, ...), and let each worker keep its own statistics"
    else:
        remedy = f"{line}, statistics=dict(model.named_buffers())), and push deltas"
    raise UserError(
        f"table {table!r} cannot train {path!r:.80}, which is a running statistic: use {remedy}"
    )
