"""Exceptions raised by the kernels package.

KernelError
├── NotFinite                an optimizer update or a codec met NaN or infinity
├── MalformedPayload         no codec writes this payload
├── HostOutOfMemory          the host cannot allocate memory for an optimizer update
└── DeviceError              no device, invalid selection, failed build or lost context
    └── NoWritableDirectory  no writable directory for the kernel cache
"""


class KernelError(Exception):
    """Base class of this package's exceptions; raised directly for invalid shapes and arguments."""


class NotFinite(KernelError):
    """An optimizer update produced NaN or infinity and was rolled back, or a codec met one."""


class MalformedPayload(KernelError):
    """A compressed payload is not one that an encoder writes."""


class HostOutOfMemory(KernelError):
    """The host has no memory to back up the optimizer state; nothing was modified."""


class DeviceError(KernelError):
    """A device cannot be found, selected or used; the message names it and suggests a fix.

    Attributes:
        reason: The driver's error message in one line, or "".
    """

    def __init__(self, text: str, reason: str = "") -> None:
        super().__init__(text)
        self.reason = reason


class NoWritableDirectory(DeviceError):
    """Neither the user's cache directory nor the fallback under TMPDIR is writable."""
