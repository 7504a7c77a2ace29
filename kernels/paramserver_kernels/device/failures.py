"""The translation of pyopencl's errors into DeviceError, with the device's name."""

import re
from collections.abc import Iterable
from types import TracebackType
from typing import Any, Literal

import pyopencl as cl

from paramserver_kernels.engine.device_info import DeviceInfo
from paramserver_kernels.errors import DeviceError

LINES = 3
"""Most errors shown of a compiler's log."""

_ERROR = re.compile(r"\berror\b|\bundefined\b|\bcannot\b", re.IGNORECASE)
_OUT_OF_MEMORY = (
    cl.status_code.MEM_OBJECT_ALLOCATION_FAILURE,
    cl.status_code.OUT_OF_HOST_MEMORY,
    cl.status_code.INVALID_BUFFER_SIZE,
)


class Translating:
    """A context in which pyopencl's errors become DeviceError."""

    __slots__ = ("_doing", "_info")

    def __init__(self, info: DeviceInfo, doing: str) -> None:
        self._info = info
        self._doing = doing

    def __enter__(self) -> None:
        return None

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> Literal[False]:
        if isinstance(error, cl.Error):
            raise translated(self._info, self._doing, error) from error
        return False


def translated(info: DeviceInfo, doing: str, error: Any) -> DeviceError:
    """Return the DeviceError for one of pyopencl's errors."""
    return _failure(info, doing, error.code, telling(str(error)))


def check_ended_well(info: DeviceInfo, doing: str, events: Iterable[Any]) -> None:
    """Check ended commands, because the wait for a queue succeeds even if its commands failed.

    Raises:
        DeviceError: a command ended with an error.
    """
    for event in events:
        status = event.command_execution_status
        if status < 0:
            name: str = cl.status_code.to_string(status, "error %d")  # type: ignore[operator]
            why = f"a command ended with {name}"
            raise _failure(info, doing, status, why)


def _failure(info: DeviceInfo, doing: str, code: int, why: str) -> DeviceError:
    if code in _OUT_OF_MEMORY:
        return DeviceError(
            f"device {info} is out of memory (could not {doing}): "
            "use a smaller model or minibatch, or another device"
        )
    return DeviceError(
        f"device {info} failed: could not {doing}: {why}; "
        "start this peer again, or choose another device by device.select",
        reason=f"could not {doing}: {why}",
    )


def telling(text: str) -> str:
    """Return a driver's message in one line; of a compiler's log only the errors."""
    lines = [line.strip() for line in text.splitlines() if line.strip()]
    errors = [line for line in lines[1:] if _ERROR.search(line)]
    first = lines[0].partition(" - clBuildProgram failed")[0] if lines else "it does not say why"
    return " | ".join([first, *errors[:LINES]])
