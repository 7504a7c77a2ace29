"""The recipe's ``follow`` section."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field, Strict

from paramserver.config import Seconds, Section

DATA_LOSS_ADVICE = (
    "start a new run, or go on without those rows with --set follow.fail_on_data_loss=false"
)


class FollowConfig(Section):
    """The `follow` section of a recipe: training on each file that appears in `data.path`.

    Attributes:
        enabled: Keep learning from new files until the run is stopped, as with `--follow`.
        poll: The seconds between two listings of the folder or prefix.
        settle: The seconds for which a file in a folder must stay unchanged before it is read. Set 0 if
            files are renamed into place, and more if another machine or user writes them in place with
            pauses. Objects in a store are read at once.
        fail_on_data_loss: Learn nothing more if rows that a Spark stream or a Delta table has committed
            can no longer be read, as after a vacuum. With `false`, the run warns and skips them.
        max_bad_fraction: The largest part of a file's rows that may be skipped as malformed or invalid,
            rounded up to whole rows. A file with more is quarantined.
        ignored_columns: The columns about which health does not report `unused_input`.
        guard: What happens to a file whose labels or scores are far from those of recent files. With
            "hold", it waits for `paramserver runs review`. With "warn", it is learned. Health reports
            it either way.
    """

    enabled: bool = False
    poll: Seconds = 0.5
    settle: Annotated[float, Field(ge=0, le=86400)] = 1.0
    fail_on_data_loss: bool = True
    max_bad_fraction: Annotated[float, Field(ge=0, le=1)] = 0.05
    ignored_columns: Annotated[tuple[str, ...], Strict(False)] = ()
    guard: Literal["hold", "warn"] = "hold"
