"""The names of the optimizers, which a command's help lists without importing NumPy."""

from typing import Literal, get_args

OptimizerName = Literal["sgd", "momentum", "nesterov", "adagrad", "rmsprop", "adam", "adamw"]

OPTIMIZERS: tuple[OptimizerName, ...] = get_args(OptimizerName)
"""All optimizer names. The kernels identify an optimizer by its index in this tuple."""
