"""The progress of a script's run as checkpoints store it; see `paramserver.scheduler.machine.saved`.

The position in the data is not part of it, because that is in the state that a worker saves.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from pydantic import Field

from paramserver.base import Count
from paramserver.config import RateValue
from paramserver.scheduler.gaps import MAX_GAPS
from paramserver.scheduler.machine.progress import SavedProgress
from paramserver.scheduler.messages import Reasons, ReasonsByWorker
from paramserver.scheduler.state.records import BoundedValidation


@dataclass(kw_only=True)
class SavedScriptTotals:
    """The stored form of `ScriptTotals`."""

    reported_rate: RateValue | None
    epoch_examples: Count
    planned_steps: Count | None
    planned_epochs: Count | None
    last_validation: BoundedValidation | None


@dataclass(kw_only=True)
class SavedScriptProgress(SavedProgress, SavedScriptTotals):
    """The `SavedProgress` of a script's run.

    Attributes:
        batch_size: The most examples that a step has had; 0 before the first step.
        main_gaps: The first and the last step of each gap in the main worker's work.
        not_bit_identical: Why the script's result is not bit-identical to that of other runs.
        warnings: The first of each kind of warning that the workers have logged about the script.
        turned_away: Why each of the script's workers that was turned away had to go, by name.
    """

    batch_size: Count
    main_gaps: Annotated[list[tuple[Count, Count]], Field(max_length=MAX_GAPS)]
    not_bit_identical: Reasons
    warnings: Reasons
    turned_away: ReasonsByWorker
