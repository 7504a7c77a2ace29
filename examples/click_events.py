"""Writes days of a made-up click log into events/, for the tutorial on live models."""

import argparse
from pathlib import Path

import numpy as np

ROWS_PER_DAY = 5000
NEW_USERS_PER_DAY = 100
ADS = 50

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("days", type=int, nargs="+", help="the numbers of the days, from 1")
parser.add_argument("--swap-labels", action="store_true", help="imitate a bug in the logging")
options = parser.parse_args()

for day in options.days:
    rng = np.random.default_rng(day)
    users = rng.integers(500 + NEW_USERS_PER_DAY * day, size=ROWS_PER_DAY)
    ads = rng.integers(ADS, size=ROWS_PER_DAY)
    keenness = 1.5 * np.sin(users)
    appeal = np.sin(ads)
    clicked = keenness + appeal - 1.5 > rng.logistic(size=ROWS_PER_DAY)
    rows = np.stack([users, ads, clicked != options.swap_labels], axis=1)
    # Training ignores a name that ends in .tmp, so it never reads half a file.
    unfinished = Path(f"events/day-{day}.tmp")
    np.savetxt(unfinished, rows, "%d", ",", header="user_id,ad_id,clicked", comments="")
    unfinished.rename(unfinished.with_suffix(".csv"))
