"""Errors of the numerics package.

KernelError
├── NotFinite        an update whose result is not finite
├── HostOutOfMemory         an update for which the host has no memory
└── DeviceError      no device, an unknown selection, a failed build, a lost context
    └── NoWritableDirectory     no folder can be written for kernels and findings
"""


class KernelError(Exception):
    """Base of every error this package raises on purpose."""


class NotFinite(KernelError):
    """An update would make a number that is not finite; it was undone."""


class HostOutOfMemory(KernelError):
    """The host has no memory to keep state while it is updated; nothing was touched."""


class DeviceError(KernelError):
    """A device cannot be found, chosen or used; the text names it and says what to do.

    ``reason`` is the driver's message in one line, or "".
    """

    def __init__(self, text: str, reason: str = "") -> None:
        super().__init__(text)
        self.reason = reason


class NoWritableDirectory(DeviceError):
    """No folder can be written; the text names one and says what to do."""
