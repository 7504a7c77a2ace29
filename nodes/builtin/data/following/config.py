"""The recipe's ``follow`` section."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from paramserver.config import Seconds, Section


class FollowConfig(Section):
    """The `follow` section of a recipe: training on each file that appears in `data.path`.

    Attributes:
        enabled: Keep learning from new files until the run is stopped, as with `--follow`.
        poll: The seconds between two listings of the folder or prefix.
        settle: The seconds for which a file in a folder must stay unchanged before it is read. Set 0 if
            files are renamed into place, and more if another machine or user writes them in place with
            pauses. Objects in a store are read at once.
    """

    enabled: bool = False
    poll: Seconds = 0.5
    settle: Annotated[float, Field(ge=0, le=86400)] = 1.0
