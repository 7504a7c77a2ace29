"""A script that lacks the process group of torchrun is told what to change."""

from collections.abc import Callable

import pytest
import torch

from nodes.frameworks.worker.process import describe_end


@pytest.mark.parametrize(
    "call",
    [
        lambda: torch.distributed.init_process_group("gloo"),
        lambda: torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1)),
        lambda: torch.utils.data.DistributedSampler(range(4)),
        lambda: torch.distributed.all_reduce(torch.ones(1)),
    ],
)
def test_one_line_names_the_call_and_the_remedy(call: Callable[[], object]) -> None:
    with pytest.raises(ValueError, match="init") as caught:
        call()
    end = describe_end(caught.value, "ddp.py", joined=False)
    assert (end.exit_code, end.traceback) == (2, "")
    assert "paramserver.torch.prepare" in end.error
    assert "(at `lambda: torch." in end.error
