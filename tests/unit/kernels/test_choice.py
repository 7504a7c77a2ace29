"""The choice of a device by what a person writes and by what trials find."""

from dataclasses import replace

import pytest

from paramserver_kernels.device import selection
from paramserver_kernels.device.probe import ProbeResult
from paramserver_kernels.device.selection import select_device
from paramserver_kernels.engine.device_info import POCL, DeviceInfo
from paramserver_kernels.errors import DeviceError
from paramserver_kernels.factory import open_engine


def info(
    index: int, name: str, kind: str, driver: str = "1.0", platform: str = "A platform"
) -> DeviceInfo:
    return DeviceInfo(index, name, platform, kind, 4, 8 << 30, driver)


CPU, GPU, OTHER = (
    info(0, "Some CPU", "cpu"),
    info(1, "Big GPU", "gpu"),
    info(2, "Card", "accelerator"),
)
GOOD = ProbeResult(True, width=8)
BAD = ProbeResult(False, "error: unknown target CPU 'generic'")


class Machine:
    """Devices as they are found, and what trials find; ``mended`` ones work when tried again."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.found: list[DeviceInfo] = []
        self.trials: dict[DeviceInfo, ProbeResult] = {}
        self.mended: set[DeviceInfo] = set()
        self.told: list[str] = []
        monkeypatch.setattr(selection, "check_drivers", lambda on_progress: None)
        monkeypatch.setattr(selection, "devices", lambda target: self.found)
        monkeypatch.setattr(selection, "probe_device", self.probe_device)
        monkeypatch.setattr(selection, "pocl_wheel_unavailable", lambda: False)

    def probe_device(
        self, info: DeviceInfo, on_progress: object, since: float | None = None
    ) -> ProbeResult:
        return GOOD if since is not None and info in self.mended else self.trials.get(info, GOOD)

    def select_device(self, select: str) -> DeviceInfo:
        return select_device(select, on_progress=self.told.append)


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch) -> Machine:
    return Machine(monkeypatch)


@pytest.fixture
def three(machine: Machine) -> Machine:
    machine.found = [CPU, GPU, OTHER]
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
def test_a_device_is_chosen_by_what_a_person_writes(
    three: Machine, select: str, chosen: DeviceInfo
) -> None:
    assert three.select_device(select) == chosen
    assert not three.told


@pytest.mark.parametrize("select", ["7", "", "radeon", "-1"])
def test_an_unknown_selection_names_the_choices(three: Machine, select: str) -> None:
    with pytest.raises(DeviceError, match=r"names no device.*0: Some CPU.*1: Big GPU.*numpy"):
        three.select_device(select)


def test_a_device_that_fails_is_not_used_and_the_reason_told(three: Machine) -> None:
    three.trials[GPU] = BAD
    assert three.select_device("auto") == CPU
    (line,) = three.told
    assert line == f"device {GPU} fails and is not used: {BAD.reason}"


def test_if_none_works_each_reason_is_named_in_one_line(three: Machine) -> None:
    three.trials = {CPU: BAD, GPU: ProbeResult(False, "it hangs"), OTHER: BAD}
    with pytest.raises(
        DeviceError, match=r"no OpenCL device works: .*GPU.*it hangs.*'generic'.*pip"
    ):
        three.select_device("auto")
    with pytest.raises(DeviceError, match=r"works for device.select = '1': .*it hangs") as failure:
        three.select_device("1")
    assert "\n" not in str(failure.value)
    assert "generic" not in str(failure.value)


def test_what_failed_before_is_tried_again_before_a_run_is_refused(three: Machine) -> None:
    three.trials = {CPU: BAD, GPU: BAD, OTHER: BAD}
    three.mended = {CPU}
    assert three.select_device("auto") == CPU


def test_of_two_cpu_devices_the_compiler_that_knows_the_cpu_wins(machine: Machine) -> None:
    old = info(0, "pthread", "cpu", "3.0-rc2", POCL)
    new = info(1, "pthread", "cpu", "3.1+debian", POCL)
    newest = info(2, "pthread", "cpu", "10.2", POCL)
    foreign = info(3, "CPU", "cpu", "99", "Intel(R) OpenCL")
    machine.found = [foreign, new, old, newest]
    assert machine.select_device("auto") == newest
    machine.trials[old] = ProbeResult(True, width=16)
    assert machine.select_device("auto") == old
    machine.trials = {newest: BAD, old: BAD}
    assert machine.select_device("cpu") == new


def test_a_card_comes_before_the_gpu_inside_the_cpu(machine: Machine) -> None:
    inside = replace(info(0, "UHD Graphics", "gpu"), dedicated_memory=False)
    card, second = info(1, "GeForce", "gpu"), info(2, "GeForce", "gpu")
    machine.found = [inside, card, second]
    assert machine.select_device("auto") == machine.select_device("gpu") == card
    assert machine.select_device("uhd") == inside
    machine.trials = {card: BAD, second: BAD}
    assert machine.select_device("auto") == inside


def test_workers_share_the_gpus_of_the_kind_that_is_chosen(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(selection, "driver_files", lambda: ["a driver"])
    first, other, second, broken = (
        info(index, name, "gpu") for index, name in enumerate(["A", "B", "A", "A"])
    )
    machine.found, machine.trials = [first, other, second, broken, CPU], {broken: BAD}
    assert selection.select_gpus("auto") == selection.select_gpus("a") == [first, second]
    assert selection.select_gpus("b") == [other]
    assert selection.select_gpus("2") == [second]
    assert (
        selection.select_gpus("cpu")
        == selection.select_gpus("numpy")
        == selection.select_gpus("abacus")
        == []
    )


@pytest.mark.parametrize(
    ("driver", "numbers"), [("3.0-rc2", (3, 0)), ("10.2.1+x", (10, 2, 1)), ("v7", ()), ("", ())]
)
def test_versions_are_compared_as_numbers(driver: str, numbers: tuple[int, ...]) -> None:
    assert selection.version_of(driver) == numbers


@pytest.mark.parametrize("select", ["0", "gpu", "auto"])
def test_without_a_device_the_error_says_what_to_install(machine: Machine, select: str) -> None:
    with pytest.raises(DeviceError, match=r"no OpenCL device found.*pip install.*apt.*numpy"):
        machine.select_device(select)


def test_numpy_is_chosen_by_itself_only_if_pip_has_no_device(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(selection, "pocl_wheel_unavailable", lambda: True)
    assert machine.select_device("auto").type == "numpy"
    with pytest.raises(DeviceError):
        machine.select_device("cpu")
    machine.found, machine.trials = [CPU], {CPU: BAD}
    with pytest.raises(DeviceError, match="no OpenCL device works"):
        machine.select_device("auto")


def test_numpy_is_explicit() -> None:
    engine = open_engine("numpy")
    assert engine.info.type == "numpy"
    assert str(engine.info).startswith("numpy ")
    engine.close()


def test_devices_are_described_in_one_short_line() -> None:
    assert str(GPU) == "1: Big GPU (gpu, A platform 1.0, 4 units, 8.0 GiB)"
