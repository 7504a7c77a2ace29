"""The description of a compute device."""

from dataclasses import dataclass, field

POCL = "Portable Computing Language"
NVIDIA = "NVIDIA CUDA"
INTEL = "Intel(R) OpenCL"
SHORT_NAMES = {POCL: "PoCL", NVIDIA: "CUDA", INTEL: "Intel OpenCL"}
"""Short display names of OpenCL platforms."""


@dataclass(frozen=True)
class DeviceInfo:
    """Properties of a compute device.

    Attributes:
        index: Position in `devices()`; -1 for NumPy.
        name: The device name reported by the driver.
        platform: The OpenCL platform name.
        type: "cpu", "gpu", "accelerator" or "numpy".
        compute_units: Number of OpenCL compute units.
        memory_bytes: Size of the global memory.
        driver: The driver version.
        target: The CPU that PoCL compiles for; empty on other platforms.
        width: SIMD width of the device's compiler, in floats; 0 until the device is probed.
        dedicated_memory: False if the device shares host memory, like CPUs and integrated GPUs.
    """

    index: int
    name: str
    platform: str
    type: str
    compute_units: int
    memory_bytes: int
    driver: str
    target: str = ""
    width: int = field(default=0, compare=False)
    dedicated_memory: bool = True

    def __str__(self) -> str:
        units = f"{self.compute_units} unit{'' if self.compute_units == 1 else 's'}"
        memory = f"{self.memory_bytes / 2**30:.1f} GiB"
        if self.type == "numpy":
            return f"numpy {self.driver} on the host ({units}, {memory})"
        return f"{self.index}: {self.name} ({self.type}, {self.software}, {units}, {memory})"

    @property
    def is_host(self) -> bool:
        """True if the device computes on the host's processor, as CPU devices and NumPy do."""
        return self.type in ("cpu", "numpy")

    @property
    def selector(self) -> str:
        """The value of `device.select` that picks exactly this device."""
        return "numpy" if self.type == "numpy" else str(self.index)

    @property
    def software(self) -> str:
        """The platform name, driver version and target CPU, e.g. "PoCL 7.2 for haswell"."""
        name = SHORT_NAMES.get(self.platform, self.platform)
        return f"{name} {self.driver}{f' for {self.target}' if self.target else ''}"

    @property
    def label(self) -> str:
        """The device name and driver, short enough for a table cell."""
        return self.name if self.type == "numpy" else f"{self.name}, {self.software}"

    @property
    def kind(self) -> str:
        """A string that identifies a kind of device. Devices of one kind give bit-identical results."""
        return self.software if self.target else self.label
