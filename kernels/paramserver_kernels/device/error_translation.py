"""Convert pyopencl errors to a DeviceError that names the device and the failed action."""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

import pyopencl as cl

from paramserver_kernels.engine.device_info import DeviceInfo
from paramserver_kernels.errors import DeviceError, DeviceOutOfMemory

MAX_LOG_ERRORS = 3
"""Maximum number of error lines quoted from a build log."""

_ERROR = re.compile(r"\berror\b|\bundefined\b|\bcannot\b", re.IGNORECASE)
_OUT_OF_MEMORY = (
    cl.status_code.MEM_OBJECT_ALLOCATION_FAILURE,
    cl.status_code.OUT_OF_HOST_MEMORY,
    cl.status_code.INVALID_BUFFER_SIZE,
)


@dataclass(slots=True)
class ErrorTranslator:
    """A context manager that converts pyopencl errors to DeviceError."""

    info: DeviceInfo
    action: str

    def __enter__(self) -> None:
        return None

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if isinstance(error, cl.Error):
            raise translate_error(self.info, self.action, error) from error


def translate_error(info: DeviceInfo, action: str, error: Any) -> DeviceError:
    """Convert a pyopencl error raised during `action` to a DeviceError."""
    return _device_error(info, action, error.code, _summarize(str(error)))


def check_events(info: DeviceInfo, action: str, events: Iterable[Any]) -> None:
    """Check the status of finished commands, since clFinish succeeds even if a command failed.

    Raises:
        DeviceError: A command failed.
    """
    for event in events:
        status = event.command_execution_status
        if status < 0:
            name: str = cl.status_code.to_string(status, "error %d")  # type: ignore[operator]
            reason = f"a command failed with {name}"
            raise _device_error(info, action, status, reason)


def _device_error(info: DeviceInfo, action: str, code: int, reason: str) -> DeviceError:
    if code in _OUT_OF_MEMORY:
        return DeviceOutOfMemory(
            f"device {info} is out of memory (could not {action}): "
            "use a smaller model or minibatch, or another device"
        )
    return DeviceError(
        f"device {info} failed: could not {action}: {reason}; "
        "restart the process, or set device.select to another device",
        reason=f"could not {action}: {reason}",
    )


def _summarize(text: str) -> str:
    """Condense a driver message to one line, keeping only the error lines of a build log."""
    lines = [line.strip() for line in text.splitlines() if line.strip()]
    errors = [line for line in lines[1:] if _ERROR.search(line)]
    first = lines[0].partition(" - clBuildProgram failed")[0] if lines else "no error message"
    return " | ".join([first, *errors[:MAX_LOG_ERRORS]])
