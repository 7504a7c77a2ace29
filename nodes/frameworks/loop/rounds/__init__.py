"""Local steps, as in DiLoCo (Douillard et al. 2023): a script's workers synchronize once per round.

- `steps` begins and ends the rounds. Start reading there.
- `merging` gives all workers the mean of their models.
- `outliers` keeps a faulty worker out of that mean.
- `outer_optimizer` has the momentum with which a round goes beyond the workers' mean.
- `length` chooses the number of steps in a round.
"""

from nodes.frameworks.loop.rounds.outer_optimizer import OuterOptimizer
from nodes.frameworks.loop.rounds.steps import LocalRounds

__all__ = ["LocalRounds", "OuterOptimizer"]
