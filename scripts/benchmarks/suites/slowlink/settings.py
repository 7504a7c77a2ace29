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

BF16, INT8, INT4, TOP_K = (
    {"train.compression": codec} for codec in ("bf16", "int8", "int4", "top_k")
)
ASP_INT4 = {"consistency": "asp", **INT4}
TWO_REPLICAS = {"cluster.replicas": 2}

# traffic/MODEL/SETTING

_SETTINGS: dict[str, Keys] = {
    "none": {},
    "bf16": BF16,
    "int8": INT8,
    "int4": INT4,
    "top_k": TOP_K,
    "asp+int4": ASP_INT4,
    "none-r2": TWO_REPLICAS,
    "int8-r2": {**INT8, **TWO_REPLICAS},
    "asp+int4-r2": {**ASP_INT4, **TWO_REPLICAS},
}
TRAFFIC = dict.fromkeys(RECIPES, _SETTINGS)
INT8_TARGET = 3.5
ACCURACY_TOLERANCE = 0.5
"""The percentage points of test accuracy that a setting may lose."""
LOSS_TOLERANCE = 0.03
"""The fraction by which a setting may raise the validation loss."""

# kills

KILLS: Keys = ASP_INT4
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
