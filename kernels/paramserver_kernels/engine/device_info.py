"""The description of a compute device."""

from __future__ import annotations

from dataclasses import dataclass, field

POCL = "Portable Computing Language"
NVIDIA = "NVIDIA CUDA"
INTEL = "Intel(R) OpenCL"
SHORT_NAMES = {POCL: "PoCL", NVIDIA: "CUDA", INTEL: "Intel OpenCL"}
"""The usual names of platforms whose own name is long."""


@dataclass(frozen=True)
class DeviceInfo:
    """One device, as reports and the tuner need it."""

    index: int
    """Position in `devices()`; -1 for numpy."""
    name: str
    platform: str
    type: str
    """"cpu", "gpu", "accelerator" or "numpy"."""
    compute_units: int
    memory_bytes: int
    driver: str
    target: str = ""
    """The CPU that PoCL's compiler compiles for; empty on other devices."""
    width: int = field(default=0, compare=False)
    """Floats in the widest instructions of its compiler; 0 before its trial."""
    dedicated_memory: bool = True
    """False if it computes in the host's memory, as CPUs and the GPUs inside them do."""

    def __str__(self) -> str:
        units = f"{self.compute_units} unit{'' if self.compute_units == 1 else 's'}"
        memory = f"{self.memory_bytes / 2**30:.1f} GiB"
        if self.type == "numpy":
            return f"numpy {self.driver} on the host ({units}, {memory})"
        return f"{self.index}: {self.name} ({self.type}, {self.software}, {units}, {memory})"

    @property
    def software(self) -> str:
        """The driver, its version, and the CPU that it compiles for."""
        name = SHORT_NAMES.get(self.platform, self.platform)
        return f"{name} {self.driver}{f' for {self.target}' if self.target else ''}"

    @property
    def label(self) -> str:
        """Its name and software, short enough for a table."""
        return self.name if self.type == "numpy" else f"{self.name}, {self.software}"

    @property
    def kind(self) -> str:
        """The key that devices share if they compute the same bits."""
        return self.software if self.target else self.label
