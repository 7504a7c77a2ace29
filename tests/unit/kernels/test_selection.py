"""Device selection from the `device.select` setting and the probe results."""

from dataclasses import replace

import pytest

from paramserver_kernels.device import selection
from paramserver_kernels.device.probe import ProbeResult
from paramserver_kernels.device.selection import select_device
from paramserver_kernels.engine.device_info import POCL, DeviceInfo
from paramserver_kernels.errors import DeviceError
from paramserver_kernels.factory import open_engine, open_optimizer_device


def info(
    index: int, name: str, kind: str, driver: str = "1.0", platform: str = "A platform"
) -> DeviceInfo:
    return DeviceInfo(index, name, platform, kind, 4, 8 << 30, driver)


CPU = info(0, "Some CPU", "cpu")
GPU = info(1, "Big GPU", "gpu")
OTHER = info(2, "Card", "accelerator")
GOOD = ProbeResult(True, width=8)
BAD = ProbeResult(False, "error: unknown target CPU 'generic'")


class Machine:
    """Fake devices and probe results; `repaired` devices work when they are probed again."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.devices: list[DeviceInfo] = []
        self.probes: dict[DeviceInfo, ProbeResult] = {}
        self.repaired: set[DeviceInfo] = set()
        self.messages: list[str] = []
        monkeypatch.setattr(selection, "check_drivers", lambda on_progress: None)
        monkeypatch.setattr(selection, "devices", lambda target: self.devices)
        monkeypatch.setattr(selection, "probe_device", self.probe_device)
        monkeypatch.setattr(selection, "pocl_wheel_unavailable", lambda: False)

    def probe_device(
        self, info: DeviceInfo, on_progress: object, since: float | None = None
    ) -> ProbeResult:
        return GOOD if since is not None and info in self.repaired else self.probes.get(info, GOOD)

    def select_device(self, select: str) -> DeviceInfo:
        return select_device(select, on_progress=self.messages.append)


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch) -> Machine:
    return Machine(monkeypatch)


@pytest.fixture
def three(machine: Machine) -> Machine:
    machine.devices = [CPU, GPU, OTHER]
    return machine


@pytest.mark.parametrize(
    ("select", "chosen"),
    [
        ("auto", GPU),
        ("0", CPU),
        ("1", GPU),
        ("cpu", CPU),
        ("GPU", GPU),
        ("accelerator", OTHER),
        ("big", GPU),
        ("a platform", GPU),
    ],
)
def test_selector_picks_device(three: Machine, select: str, chosen: DeviceInfo) -> None:
    assert three.select_device(select) == chosen
    assert not three.messages


@pytest.mark.parametrize("select", ["7", "", "radeon", "-1"])
def test_unknown_selector_lists_devices(three: Machine, select: str) -> None:
    with pytest.raises(DeviceError, match=r"matches no device.*0: Some CPU.*1: Big GPU.*numpy"):
        three.select_device(select)


def test_a_missing_gpu_suggests_its_driver(machine: Machine) -> None:
    machine.devices = [CPU]
    with pytest.raises(DeviceError, match=r'"cpu", "numpy".*driver'):
        machine.select_device("gpu")


def test_a_mac_with_a_broken_gpu_uses_numpy_unless_the_gpu_is_named(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(selection, "pocl_wheel_unavailable", lambda: True)
    machine.devices = [GPU]
    machine.probes[GPU] = BAD
    assert machine.select_device("auto").type == "numpy"
    (line,) = machine.messages
    assert BAD.reason in line
    with pytest.raises(DeviceError, match=BAD.reason):
        machine.select_device("gpu")


def test_failing_device_is_skipped_and_reported(three: Machine) -> None:
    three.probes[GPU] = BAD
    assert three.select_device("auto") == CPU
    (line,) = three.messages
    assert line == f"skipping device {GPU}, which failed its self-test: {BAD.reason}"


@pytest.mark.parametrize("select", ["auto", "all", "gpu", "1", "card", "cpu"])
def test_shards_use_the_cpu_device_beside_any_other(
    three: Machine, monkeypatch: pytest.MonkeyPatch, select: str
) -> None:
    monkeypatch.setattr("paramserver_kernels.opencl.optimizer.OptimizerDevice", lambda info: info)
    opened: object = open_optimizer_device(select)
    assert opened == CPU
    assert selection.select_cpu(select).width == GOOD.width


def test_shards_use_numpy_if_it_is_selected_or_no_cpu_device_works(three: Machine) -> None:
    assert open_optimizer_device("numpy").info.type == "numpy"
    three.probes[CPU] = BAD
    assert open_optimizer_device("auto").info.type == "numpy"
    with pytest.raises(DeviceError):
        open_optimizer_device("cpu")


def test_error_lists_every_failure_in_one_line(three: Machine) -> None:
    three.probes = {CPU: BAD, GPU: ProbeResult(False, "it hangs"), OTHER: BAD}
    with pytest.raises(
        DeviceError, match=r"no OpenCL device works: .*GPU.*it hangs.*'generic'.*pip"
    ):
        three.select_device("auto")
    with pytest.raises(DeviceError, match=r"works for device.select = '1': .*it hangs") as failure:
        three.select_device("1")
    assert "\n" not in str(failure.value)
    assert "generic" not in str(failure.value)


def test_cached_failures_are_probed_again_before_giving_up(three: Machine) -> None:
    three.probes = {CPU: BAD, GPU: BAD, OTHER: BAD}
    three.repaired = {CPU}
    assert three.select_device("auto") == CPU


def test_cpu_devices_are_ranked_by_simd_width_then_version(machine: Machine) -> None:
    old = info(0, "pthread", "cpu", "3.0-rc2", POCL)
    new = info(1, "pthread", "cpu", "3.1+debian", POCL)
    newest = info(2, "pthread", "cpu", "10.2", POCL)
    foreign = info(3, "CPU", "cpu", "99", "Intel(R) OpenCL")
    machine.devices = [foreign, new, old, newest]
    assert machine.select_device("auto") == newest
    machine.probes[old] = ProbeResult(True, width=16)
    assert machine.select_device("auto") == old
    machine.probes = {newest: BAD, old: BAD}
    assert machine.select_device("cpu") == new


def test_discrete_gpu_is_preferred_to_integrated(machine: Machine) -> None:
    integrated = replace(info(0, "UHD Graphics", "gpu"), dedicated_memory=False)
    card = info(1, "GeForce", "gpu")
    second = info(2, "GeForce", "gpu")
    machine.devices = [integrated, card, second]
    assert machine.select_device("auto") == machine.select_device("gpu") == card
    assert machine.select_device("uhd") == integrated
    machine.probes = {card: BAD, second: BAD}
    assert machine.select_device("auto") == integrated


def test_select_gpus_returns_working_gpus_of_one_kind(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(selection, "icd_files", lambda: ["a driver"])
    first, other, second, broken = (
        info(index, name, "gpu") for index, name in enumerate(["A", "B", "A", "A"])
    )
    machine.devices = [first, other, second, broken, CPU]
    machine.probes = {broken: BAD}
    assert selection.select_gpus("auto") == selection.select_gpus("a") == [first, second]
    assert selection.select_gpus("b") == [other]
    assert selection.select_gpus("2") == [second]
    assert (
        selection.select_gpus("cpu")
        == selection.select_gpus("numpy")
        == selection.select_gpus("abacus")
        == []
    )


@pytest.mark.parametrize("is_linux", [True, False])
def test_only_linux_needs_an_icd_file_for_a_gpu(
    machine: Machine, monkeypatch: pytest.MonkeyPatch, is_linux: bool
) -> None:
    monkeypatch.setattr(selection, "icd_files", list)
    monkeypatch.setattr(selection, "IS_LINUX", is_linux)
    machine.devices = [info(0, "Apple M2", "gpu")]
    assert selection.select_gpus("auto") == ([] if is_linux else machine.devices)


@pytest.mark.parametrize(
    ("driver", "numbers"), [("3.0-rc2", (3, 0)), ("10.2.1+x", (10, 2, 1)), ("v7", ()), ("", ())]
)
def test_versions_are_compared_as_numbers(driver: str, numbers: tuple[int, ...]) -> None:
    assert selection.parse_version(driver) == numbers


@pytest.mark.parametrize("select", ["0", "gpu", "auto"])
def test_without_a_device_the_error_says_what_to_install(machine: Machine, select: str) -> None:
    with pytest.raises(DeviceError, match=r"no OpenCL device found.*pip install.*apt.*numpy"):
        machine.select_device(select)


def test_auto_falls_back_to_numpy_only_without_pocl_wheel(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(selection, "pocl_wheel_unavailable", lambda: True)
    assert machine.select_device("auto").type == "numpy"
    with pytest.raises(DeviceError):
        machine.select_device("cpu")
    machine.devices = [CPU]
    machine.probes = {CPU: BAD}
    with pytest.raises(DeviceError, match="no OpenCL device works"):
        machine.select_device("auto")


def test_numpy_can_be_selected() -> None:
    engine = open_engine("numpy")
    assert engine.info.type == "numpy"
    assert str(engine.info).startswith("numpy ")
    engine.close()


def test_devices_are_described_in_one_short_line() -> None:
    assert str(GPU) == "1: Big GPU (gpu, A platform 1.0, 4 units, 8.0 GiB)"


def test_select_all_returns_each_discrete_gpu_once(machine: Machine) -> None:
    first, other, second, broken = (
        replace(info(index, name, "gpu"), dedicated_memory=True)
        for index, name in enumerate("ABAA")
    )
    again = replace(other, index=4, platform="Another driver")
    integrated = replace(info(5, "UHD", "gpu"), dedicated_memory=False)
    machine.devices = [first, other, second, broken, again, integrated, replace(CPU, index=6)]
    machine.probes = {broken: BAD}
    assert [gpu.index for gpu in selection.select_all(None, machine.messages.append)] == [0, 1, 2]
    assert not any("no GPU" in message for message in machine.messages)
    assert select_device("all") == select_device("auto")


def test_select_all_says_that_there_is_no_gpu(machine: Machine) -> None:
    machine.devices = [CPU, info(1, "Some CPU", "cpu", "0.9", "Another driver")]
    assert [cpu.index for cpu in selection.select_all(None, machine.messages.append)] == [0]
    assert machine.messages == ["no GPU found: using Some CPU instead"]
