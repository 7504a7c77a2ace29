"""Local steps whose exchanges overlap with training, as in Streaming DiLoCo (Douillard et al. 2025).

- `steps` decides when the workers exchange a fragment, and when they merge. Start reading there.
- `loop` computes a worker's share of a step.
- `exchanges` sends its deltas, and `contributors` decides whose deltas count.
- `stream` has the rule by which an exchange changes the weights.
- `quantization` compresses on the model's device.
- `schedule` chooses the fragments, and the steps at which they are sent.
- `notes` has what else the workers tell each other in an exchange.
- `agreement` makes the workers' tensors equal where they are not streamed.
- `clipping` keeps a suspicious gradient harmless until the devices have been tested.
- `rates` gives the workers one factor on their learning rate, and `metrics` the same metrics.
"""

from nodes.frameworks.loop.local_steps.loop import LocalLoop
from nodes.frameworks.loop.local_steps.steps import LocalSgd

__all__ = ["LocalLoop", "LocalSgd"]
