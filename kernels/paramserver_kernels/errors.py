"""Exceptions raised by the kernels package.

KernelError
├── NotFinite                an optimizer update or a codec met NaN or infinity
├── MalformedPayload         no codec writes this payload
├── HostOutOfMemory          the host cannot allocate memory for an optimizer update
└── DeviceError              no device, invalid selection, failed build or lost context
    ├── DeviceOutOfMemory    a buffer does not fit
    └── NoWritableDirectory  no writable directory for the kernel cache
"""


class KernelError(Exception):
    """The base class of this package's exceptions.

    It is raised directly for invalid shapes and arguments.
    """


class NotFinite(KernelError):
    """NaN or infinity occurred in an optimizer update, or in the values or payload of a codec.

    After a failed update, the optimizer's state has been rolled back.
    """


class MalformedPayload(KernelError):
    """A compressed payload is invalid: no encoder could have produced it."""


class HostOutOfMemory(KernelError):
    """The host has too little memory to back up the optimizer state. Nothing was modified."""


class DeviceError(KernelError):
    """A device cannot be found, selected or used. The message names the device and suggests a fix.

    Attributes:
        reason: The driver's error message in one line, or "".
    """

    def __init__(self, text: str, reason: str = "") -> None:
        super().__init__(text)
        self.reason = reason


class DeviceOutOfMemory(DeviceError):
    """A buffer does not fit on the device, within ``device.memory``, or on the device's host."""


class NoWritableDirectory(DeviceError):
    """Neither the user's cache directory nor the fallback under TMPDIR is writable."""
