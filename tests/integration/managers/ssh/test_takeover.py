"""The driver's host is lost, and a command or a majority of the hosts resumes the run on another.

With ``-rP``, pytest shows the repeated steps. The simulation covers the same protocol in virtual time,
so most cases are marked `long`.
"""

import contextlib
import itertools
import re
from collections.abc import Sequence

import pytest

from tests.harness.managers.contract import START_TIMEOUT
from tests.harness.managers.machine import Machine, execute
from tests.harness.managers.sandbox import wait_for
from tests.harness.managers.ssh_runs import (
    CLEANUP_TIMEOUT,
    FRAMEWORKS,
    STEPS,
    Lab,
    open_lab,
    release,
    steps_of,
)

pytestmark = [pytest.mark.integration, pytest.mark.timeout(900)]

RECOVERY_TIMEOUT = 15
OPTIONS = ("--set", "checkpoint.every=2", "--set", f"cluster.recovery_timeout={RECOVERY_TIMEOUT}")
ELECTION_OPTIONS = (*OPTIONS, "--set", "cluster.timeout=5")


def copied_step(host: Machine) -> int:
    """Return the step of the checkpoint that a host's copy of the run has, or 0."""
    names = ""
    with contextlib.suppress(FileNotFoundError):  # the host deletes old files meanwhile
        names = " ".join(path.read_text() for path in host.home.glob(".local/**/states/*/[0-9]*"))
    return max(map(int, re.findall(r"-step(\d+)-", names)), default=0)


def wait_for_copy(lab: Lab, standby: Machine) -> int:
    """Wait until a host has a checkpoint that is worth resuming, and return its step."""
    lab.wait_for_steps(standby, 20)
    wait_for(lambda: copied_step(standby) >= 20, lab.processes, START_TIMEOUT)
    return copied_step(standby)


def assert_resumed_once(lab: Lab, survivor: Machine, copied: int) -> None:
    """Assert that the run went back at most once, and no further than to the step ``copied``."""
    steps = steps_of(survivor)
    jumps = [(last, first) for last, first in itertools.pairwise(steps) if first != last + 1]
    print(f"copied step {copied}; repeated {len(steps) - STEPS} steps: {jumps}")
    assert len(jumps) <= 1
    assert all(first >= copied for _, first in jumps)
    assert set(steps) == {step for step, _ in lab.log()} == set(range(STEPS))


@pytest.mark.long
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_attached_command_resumes_the_run(framework: str) -> None:
    with open_lab(2, framework) as lab:
        survivor, lost = lab.hosts
        command = lab.start(*OPTIONS, "--driver", lost.name)
        copied = wait_for_copy(lab, survivor)
        lost.power_off()
        release(survivor)
        lab.finish(command)
        assert_resumed_once(lab, survivor, copied)


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_devices_are_freed_and_one_of_two_commands_resumes_the_run(framework: str) -> None:
    with open_lab(2, framework) as lab:
        lost, survivor = lab.hosts
        name = lab.detach(*OPTIONS)
        copied = wait_for_copy(lab, survivor)
        lost.power_off()
        wait_for(lambda: not survivor.peers(), lab.processes, RECOVERY_TIMEOUT + CLEANUP_TIMEOUT)
        release(survivor)
        first = lab.attach(name)
        second = lab.attach(name)
        assert first.finish(START_TIMEOUT)[0] == 0, first.stderr
        lab.finish(second)
        assert_resumed_once(lab, survivor, copied)


@pytest.mark.long
@pytest.mark.parametrize("framework", FRAMEWORKS)
@pytest.mark.parametrize("finishes", [False, True], ids=["trains-on", "finishes"])
def test_nothing_of_a_driver_that_was_cut_off_is_accepted(framework: str, finishes: bool) -> None:
    with open_lab(2, framework) as lab:
        deposed, survivor = lab.hosts
        command = lab.start(*OPTIONS)
        copied = wait_for_copy(lab, survivor)
        old_peers = {peer for host in lab.hosts for peer in host.peers().values()}
        deposed.cut_link()
        last_shared = steps_of(deposed)[-1] + 1
        if finishes:
            release(deposed)
            command.wait_until(lambda: STEPS - 1 in steps_of(deposed), START_TIMEOUT)
        command.wait_until(lambda: (last_shared + 3, survivor.name) in lab.log(), START_TIMEOUT)
        assert steps_of(deposed)[-1] > last_shared
        deposed.restore_link()
        command.wait_until(lambda: not old_peers & set(deposed.processes()), START_TIMEOUT)
        lab.wait_for_steps(deposed, 3)  # it has joined its successor
        release(*lab.hosts)
        lab.finish(command)
        assert_resumed_once(lab, survivor, copied)
        assert {host for step, host in lab.log() if step > last_shared} == {survivor.name}


def limit_disk(host: Machine) -> str:
    """Give a host a small disk for its runs, and return the path of a file that can fill it."""
    folder = f"/home/{host.user}/.local"
    execute(host.sandbox, f"mount -t tmpfs -o size=30m,uid={host.uid},X-mount.mkdir none {folder}")
    return f"{folder}/filler"


@pytest.mark.long
def test_a_driver_whose_disk_fills_moves() -> None:
    with open_lab(2) as lab:
        full, survivor = lab.hosts
        filler = limit_disk(full)
        command = lab.start(*OPTIONS)
        copied = wait_for_copy(lab, survivor)

        def has_moved() -> bool:
            execute(full.sandbox, f"! cat /dev/zero >> {filler}")  # and whatever the driver frees
            return f"continues on {survivor.name}" in command.stderr

        command.wait_until(has_moved, START_TIMEOUT)
        release(survivor)
        lab.finish(command)
        assert "No space left" in command.stderr
        assert steps_of(survivor).count(copied - 1) == 1


def wait_for_standby(lab: Lab, followers: Sequence[Machine], step: int) -> None:
    """Wait until one of these hosts has copied a checkpoint of at least ``step``."""
    wait_for(lambda: max(map(copied_step, followers)) >= step, lab.processes, START_TIMEOUT)


def finish_overnight(lab: Lab, survivors: Sequence[Machine]) -> None:
    """Assert that the hosts finish the run by themselves, and that the commands then find it."""
    release(*lab.hosts)
    wait_for(lambda: not any(one.processes() for one in survivors), lab.processes, START_TIMEOUT)
    assert " done" in lab.laptop.run("runs")
    assert "the script has ended" in lab.laptop.run("runs", "logs", "out")
    steps = [*map(steps_of, lab.hosts)]
    lab.finish(lab.attach("out"))
    assert [*map(steps_of, lab.hosts)] == steps


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_a_majority_takes_over_from_a_host_that_reboots(framework: str) -> None:
    with open_lab(3, framework) as lab:
        lost, *survivors = lab.hosts
        lab.detach(*ELECTION_OPTIONS)
        wait_for_standby(lab, survivors, 10)
        lost.power_off()
        lost.power_on()
        finish_overnight(lab, survivors)


@pytest.mark.long
def test_a_majority_takes_over_from_a_full_disk() -> None:
    with open_lab(3) as lab:
        full, *survivors = lab.hosts
        filler = limit_disk(full)
        lab.detach(*ELECTION_OPTIONS)
        wait_for_standby(lab, survivors, 10)

        def has_resigned() -> bool:
            execute(full.sandbox, f"! cat /dev/zero >> {filler}")
            return not full.peers()

        wait_for(has_resigned, lab.processes, START_TIMEOUT)
        finish_overnight(lab, survivors)


@pytest.mark.long
def test_five_hosts_lose_two_drivers_in_turn() -> None:
    with open_lab(5) as lab:
        driver, *survivors = lab.hosts
        lab.detach(*ELECTION_OPTIONS)
        step = 10
        for _ in range(2):
            wait_for_standby(lab, survivors, step)
            driver.power_off()
            step = max(steps_of(survivors[0])) + 5
            wait_for(lambda: any(map(drives, survivors)), lab.processes, START_TIMEOUT)
            driver = next(filter(drives, survivors))
            survivors.remove(driver)
        finish_overnight(lab, [driver, *survivors])


def drives(host: Machine) -> bool:
    """Return True if a driver runs on this host."""
    return any("nodes.frameworks.driver.successor" in words for words in host.processes().values())


@pytest.mark.long
def test_without_a_majority_the_run_waits_and_says_why() -> None:
    with open_lab(3) as lab:
        driver, *followers = lab.hosts
        lab.detach(*ELECTION_OPTIONS)
        wait_for_standby(lab, followers, 10)
        other, standby = sorted(followers, key=copied_step)
        other.power_off()
        driver.power_off()
        driver.power_on()
        reason = f"{standby.name} reaches no majority"
        wait_for(lambda: reason in lab.laptop.run("runs"), lab.processes, START_TIMEOUT)
        assert not drives(standby)
        release(*lab.hosts)
        lab.finish(lab.attach("out"))


@pytest.mark.long
@pytest.mark.parametrize("room", ["0", "200k"], ids=["full", "no-room-for-a-checkpoint"])
def test_a_run_that_cannot_move_stops_until_it_has_room(room: str) -> None:
    with open_lab(1) as lab:
        (host,) = lab.hosts
        filler = limit_disk(host)
        command = lab.start(*OPTIONS)
        lab.wait_for_steps(host, 50)
        execute(host.sandbox, f"! cat /dev/zero > {filler}", f"truncate -s -{room} {filler}")
        assert command.finish(START_TIMEOUT)[0] == 3, command.stderr
        assert "No space left" in command.stderr.splitlines()[-1]
        assert re.search("(?s)interrupted.*No space left", lab.laptop.run("runs"))
        assert not host.peers()
        execute(host.sandbox, f"rm {filler}")
        release(host)
        lab.finish(lab.attach("out"))
