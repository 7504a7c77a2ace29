"""The process of one side of a suite: ``python -m benchmarks.harness.side SUITE SIDE SETTINGS``."""

from __future__ import annotations

import importlib
import json
import sys

from benchmarks.harness.conversation import Conversation
from paramserver.base.loop import run_loop
from paramserver.errors import NotReady, ParamserverError
from paramserver_kernels.errors import KernelError


async def take_part(conversation: Conversation, suite: str, name: str) -> None:
    """Run a side until the parent ends it; send the parent an error of ours."""
    try:
        await importlib.import_module(f"benchmarks.suites.{suite}").SIDES[name](conversation)
    except KernelError as error:
        conversation.tell(error=NotReady.__name__, text=str(error))
    except ParamserverError as error:
        conversation.tell(error=type(error).__name__, text=str(error))


def main() -> None:
    """Run the side that the arguments name."""
    suite, name, settings = sys.argv[1:]
    run_loop(take_part(Conversation(json.loads(settings)), suite, name))


if __name__ == "__main__":
    main()
