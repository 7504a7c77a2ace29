"""What `bench slowlink` measures: the link, the recipe keys of every case, and the targets."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

Keys = Mapping[str, Any]
"""Overrides of a recipe, by dotted key. Runs have one replica unless they say otherwise."""

RATE = 100e6
"""The bandwidth of the slow link, in bits per second in each direction."""
RTT = 0.05
"""The round-trip time of the slow link, in seconds."""
SEEDS = 3
RECIPES = {"mnist": "mnist", "charlm": "charlm-transformer"}

DILOCO: dict[str, Keys] = {
    "mnist": {"mode": "diloco", "train.local_steps": 120},
    "charlm": {
        "mode": "diloco",
        "train.local_steps": 36,
        "train.beta1": 0.5,
        "diloco.momentum": 0.9,
    },
}
BF16, INT8, INT4, TOP_K = (
    {"train.compression": codec} for codec in ("bf16", "int8", "int4", "top_k")
)
ASP = {"consistency": "asp"}
TWO_REPLICAS = {"cluster.replicas": 2}

# traffic/MODEL/SETTING


def _traffic(diloco: Keys) -> dict[str, Keys]:
    return {
        "none": {},
        "bf16": BF16,
        "int8": INT8,
        "int4": INT4,
        "top_k": TOP_K,
        "diloco": diloco,
        "diloco+int4": {**diloco, **INT4},
        "none-r2": TWO_REPLICAS,
        "int8-r2": {**INT8, **TWO_REPLICAS},
        "diloco+int4-r2": {**diloco, **INT4, **TWO_REPLICAS},
    }


TRAFFIC: dict[str, dict[str, Keys]] = {
    "mnist": {**_traffic(DILOCO["mnist"]), "asp": ASP, "asp+int4": {**ASP, **INT4}},
    "charlm": _traffic(DILOCO["charlm"]),
}
INT8_TARGET = 3.5
BEST_TARGET = 200.0
ACCURACY_TOLERANCE = 0.5
"""The percentage points of test accuracy that a setting may lose."""
LOSS_TOLERANCE = 0.03
"""The fraction by which a setting may raise the validation loss."""

# straggler and kills

STRAGGLER_WORKERS = 4
STRAGGLER_SPEED = 0.1
STRAGGLER_TARGET = 0.9
STRAGGLER_STEP_SECONDS = 0.06
"""The duration of a fast worker's step, which is about that of charlm on one core."""
STRAGGLER_LOCAL_STEPS = 100
"""The local steps in a round, about as many as charlm takes."""
KILLS: Keys = {**DILOCO["charlm"], **INT4}
KILL_INTERVAL = 15.0
KILL_TOLERANCE = 0.02

QUICK: dict[str, Keys] = {
    "mnist": {"train.epochs": 1},
    "charlm": {
        "train.epochs": 2,
        "data.windows_per_epoch": 240,
        "data.validation": 0.002,
    },
}
QUICK_LOCAL_STEPS = 8
