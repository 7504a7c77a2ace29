"""Where a device keeps the partial sums of gradients, and when it adds them.

A device with its own memory adds up a worker's microbatches itself, so that only their sum crosses the
bus. It must add in the order of the reduction tree (`paramserver.config.spec.reduction`), or the
weights would depend on the assignment of microbatches to workers. The device therefore keeps a stack of
vectors. Each gradient goes on top, and is added to the sum below it whenever the two are siblings.

For example, these are the stacks after each of the seven microbatches a to g of a subtree:

```
a
(a+b)
(a+b)          c
((a+b)+(c+d))
((a+b)+(c+d))  e
((a+b)+(c+d))  (e+f)
((a+b)+(c+d))+((e+f)+g)
```

The stack has one sum for each binary digit 1 in the number of microbatches so far. With the gradient on
top of it, a subtree of up to ``2**k`` microbatches needs ``k + 1`` vectors.
"""

from __future__ import annotations

from typing import NamedTuple

from paramserver.training import MicrobatchInfo


class Accumulation(NamedTuple):
    """Says how a device adds one pass's gradient to the partial sums of earlier microbatches.

    The device keeps those sums on a stack, and adds them in the order of the reduction tree.

    Attributes:
        held: The number of sums on the stack before the pass. Any others have been abandoned.
        added: How many of them, from the top, are added to the gradient.
        keep: True if the result stays on the stack. Otherwise it is downloaded, and all held sums must
            have been added.
    """

    held: int = 0
    added: int = 0
    keep: bool = False

    @classmethod
    def of(cls, info: MicrobatchInfo) -> Accumulation:
        """Return the additions that follow a microbatch, given its position in the worker's subtree.

        See `paramserver.training.task.SummingCompute`.
        """
        if info.subtree is None:
            return ALONE
        earlier = info.microbatch - info.subtree.start
        held = earlier.bit_count()
        if info.microbatch == info.subtree.stop - 1:
            return cls(held, held)
        return cls(held, held + 1 - (earlier + 1).bit_count(), keep=True)

    def split(self, passes: int) -> list[Accumulation]:
        """Return one accumulation per pass, for a microbatch that is computed in several ``passes``.

        The passes' gradients are summed in sequence, and then added to the earlier microbatches'
        sums.
        """
        if passes == 1:
            return [self]
        first = Accumulation(self.held, 0, True)
        middle = Accumulation(self.held + 1, 1, True)
        last = Accumulation(self.held + 1, self.added + 1, self.keep)
        return [first, *[middle] * (passes - 2), last]


ALONE = Accumulation()
"""The `Accumulation` of a gradient that is downloaded at once, without being added to another."""
