"""The choice of a device by what a person writes and by what trials find."""

from dataclasses import replace

import pytest

from paramserver_kernels.device import choice
from paramserver_kernels.device.choice import choose
from paramserver_kernels.device.trial import Trial
from paramserver_kernels.engine.device_info import POCL, DeviceInfo
from paramserver_kernels.errors import DeviceError
from paramserver_kernels.open import open_engine


def info(
    index: int, name: str, kind: str, driver: str = "1.0", platform: str = "A platform"
) -> DeviceInfo:
    return DeviceInfo(index, name, platform, kind, 4, 8 << 30, driver)


CPU, GPU, OTHER = (
    info(0, "Some CPU", "cpu"),
    info(1, "Big GPU", "gpu"),
    info(2, "Card", "accelerator"),
)
GOOD = Trial(True, width=8)
BAD = Trial(False, "error: unknown target CPU 'generic'")


class Machine:
    """Devices as they are found, and what trials find; ``mended`` ones work when tried again."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.found: list[DeviceInfo] = []
        self.trials: dict[DeviceInfo, Trial] = {}
        self.mended: set[DeviceInfo] = set()
        self.told: list[str] = []
        monkeypatch.setattr(choice, "check_drivers", lambda tell: None)
        monkeypatch.setattr(choice, "devices", lambda target: self.found)
        monkeypatch.setattr(choice, "tried", self.tried)
        monkeypatch.setattr(choice, "pip_has_no_cpu_device", lambda: False)

    def tried(self, info: DeviceInfo, tell: object, since: float | None = None) -> Trial:
        return GOOD if since is not None and info in self.mended else self.trials.get(info, GOOD)

    def choose(self, select: str) -> DeviceInfo:
        return choose(select, tell=self.told.append)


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
    assert three.choose(select) == chosen
    assert not three.told


@pytest.mark.parametrize("select", ["7", "", "radeon", "-1"])
def test_an_unknown_selection_names_the_choices(three: Machine, select: str) -> None:
    with pytest.raises(DeviceError, match=r"names no device.*0: Some CPU.*1: Big GPU.*numpy"):
        three.choose(select)


def test_a_device_that_fails_is_not_used_and_the_reason_told(three: Machine) -> None:
    three.trials[GPU] = BAD
    assert three.choose("auto") == CPU
    (line,) = three.told
    assert line == f"device {GPU} fails and is not used: {BAD.reason}"


def test_if_none_works_each_reason_is_named_in_one_line(three: Machine) -> None:
    three.trials = {CPU: BAD, GPU: Trial(False, "it hangs"), OTHER: BAD}
    with pytest.raises(
        DeviceError, match=r"no OpenCL device works: .*GPU.*it hangs.*'generic'.*pip"
    ):
        three.choose("auto")
    with pytest.raises(DeviceError, match=r"works for device.select = '1': .*it hangs") as failure:
        three.choose("1")
    assert "\n" not in str(failure.value)
    assert "generic" not in str(failure.value)


def test_what_failed_before_is_tried_again_before_a_run_is_refused(three: Machine) -> None:
    three.trials = {CPU: BAD, GPU: BAD, OTHER: BAD}
    three.mended = {CPU}
    assert three.choose("auto") == CPU


def test_of_two_cpu_devices_the_compiler_that_knows_the_cpu_wins(machine: Machine) -> None:
    old = info(0, "pthread", "cpu", "3.0-rc2", POCL)
    new = info(1, "pthread", "cpu", "3.1+debian", POCL)
    newest = info(2, "pthread", "cpu", "10.2", POCL)
    foreign = info(3, "CPU", "cpu", "99", "Intel(R) OpenCL")
    machine.found = [foreign, new, old, newest]
    assert machine.choose("auto") == newest
    machine.trials[old] = Trial(True, width=16)
    assert machine.choose("auto") == old
    machine.trials = {newest: BAD, old: BAD}
    assert machine.choose("cpu") == new


def test_a_card_comes_before_the_gpu_inside_the_cpu(machine: Machine) -> None:
    inside = replace(info(0, "UHD Graphics", "gpu"), own_memory=False)
    card, second = info(1, "GeForce", "gpu"), info(2, "GeForce", "gpu")
    machine.found = [inside, card, second]
    assert machine.choose("auto") == machine.choose("gpu") == card
    assert machine.choose("uhd") == inside
    machine.trials = {card: BAD, second: BAD}
    assert machine.choose("auto") == inside


def test_workers_share_the_gpus_of_the_kind_that_is_chosen(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(choice, "driver_files", lambda: ["a driver"])
    first, other, second, broken = (
        info(index, name, "gpu") for index, name in enumerate(["A", "B", "A", "A"])
    )
    machine.found, machine.trials = [first, other, second, broken, CPU], {broken: BAD}
    assert choice.gpus("auto") == choice.gpus("a") == [first, second]
    assert choice.gpus("b") == [other]
    assert choice.gpus("2") == [second]
    assert choice.gpus("cpu") == choice.gpus("numpy") == choice.gpus("abacus") == []


@pytest.mark.parametrize(
    ("driver", "numbers"), [("3.0-rc2", (3, 0)), ("10.2.1+x", (10, 2, 1)), ("v7", ()), ("", ())]
)
def test_versions_are_compared_as_numbers(driver: str, numbers: tuple[int, ...]) -> None:
    assert choice.version_of(driver) == numbers


@pytest.mark.parametrize("select", ["0", "gpu", "auto"])
def test_without_a_device_the_error_says_what_to_install(machine: Machine, select: str) -> None:
    with pytest.raises(DeviceError, match=r"no OpenCL device found.*pip install.*apt.*numpy"):
        machine.choose(select)


def test_numpy_is_chosen_by_itself_only_if_pip_has_no_device(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(choice, "pip_has_no_cpu_device", lambda: True)
    assert machine.choose("auto").type == "numpy"
    with pytest.raises(DeviceError):
        machine.choose("cpu")
    machine.found, machine.trials = [CPU], {CPU: BAD}
    with pytest.raises(DeviceError, match="no OpenCL device works"):
        machine.choose("auto")


def test_numpy_is_explicit() -> None:
    engine = open_engine("numpy")
    assert engine.info.type == "numpy"
    assert str(engine.info).startswith("numpy ")
    engine.close()


def test_devices_are_described_in_one_short_line() -> None:
    assert str(GPU) == "1: Big GPU (gpu, A platform 1.0, 4 units, 8.0 GiB)"
