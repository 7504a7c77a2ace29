"""A float64 learner, used as the reference for float32 results."""

from nodes.builtin.learning.learner import Learner
from nodes.builtin.models import Model
from paramserver_kernels.reference.float64 import Float64Engine


def float64_learner(model: Model, rows: int) -> Learner:
    """Return a learner that computes everything in float64, including the loss sums."""
    return Learner(Float64Engine(), model, rows)
