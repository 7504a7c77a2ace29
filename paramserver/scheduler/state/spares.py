"""What a run remembers between two reviews of its spares."""

from __future__ import annotations

from dataclasses import dataclass, field

from paramserver.scheduler.spares.model import WorkerCost
from paramserver.scheduler.spares.policy import SparePolicy


@dataclass
class SpareReview:
    """The state of the policy that chooses a run's spares, and the measurements that it uses.

    Attributes:
        policy: The policy's own state.
        seen: The workers that the policy can choose from, each with its host and the time at which it
            was last present. They include those that restart because the run has asked them to.
        costs: Their smoothed speeds, once they are measured. A spare keeps its last one.
        batch_size: The batch size to which the measured steps belong.
        advise_at: The training time of the next search for advice; None once advice was given.
        advice_streak: The number of consecutive searches that have found some.
    """

    policy: SparePolicy = field(default_factory=SparePolicy)
    seen: dict[str, tuple[str, float]] = field(default_factory=dict)
    costs: dict[str, WorkerCost] = field(default_factory=dict)
    batch_size: int = 0
    advise_at: float | None = 0.0
    advice_streak: int = 0
