"""Open logs grow in the user's project, and outlast their main worker."""

from __future__ import annotations

from pathlib import Path

import pytest

from nodes.frameworks.project.manifest import BLOB_BYTES, LOG_BLOB_BYTES
from nodes.frameworks.project.outputs import Baseline, Outputs
from paramserver.files.messages import WriteBlobs
from tests.harness.project_files import Run, read, sweep, write


@pytest.mark.parametrize("name", ["train.log", "events.out.tfevents.1.box", "metrics.json"])
async def test_a_log_grows_in_place_and_only_its_end_travels(name: str, project: Path) -> None:
    write(project, {name: "{}\n"})
    run = Run(project)
    outputs, there = await run.main_worker("a")
    with (there / name).open("a", buffering=1) as log, (project / name).open() as tail:
        assert tail.read() == "{}\n"
        for count in (1, 5000, BLOB_BYTES // 5, 1):
            lines = "".join(f"{index}\n" for index in range(count))
            log.write(lines)
            run.bytes.clear()
            await sweep(outputs)
            assert tail.read() == lines
        assert run.bytes[WriteBlobs] <= LOG_BLOB_BYTES[-1]
        assert not outputs.take_unshared()
        log.write("end")
        log.close()
        await sweep(outputs)
        assert tail.read() == "end"


@pytest.mark.parametrize("mode", ["a", "w"])
@pytest.mark.parametrize("successor", ["same host", "other host", "resumed", "has it open"])
async def test_a_successor_continues_the_log(mode: str, successor: str, project: Path) -> None:
    write(project, {"log.csv": "earlier\n"})
    run = Run(project)
    outputs, there = await run.main_worker("a")
    with (there / "log.csv").open(mode, buffering=1) as log:
        log.write("step\n10\n1")
        await sweep(outputs)
    if successor == "resumed":
        run = Run(project)
    host = "a" if successor == "same host" else "b"
    there = Path((await run.copy_to(host)).locate(str(project)))
    if successor != "has it open":
        outputs, _ = await run.main_worker(host, 2)
    with (there / "log.csv").open(mode, buffering=1) as log:
        if successor == "has it open":
            log.write("step\n10 as another worker saw it\n")
            outputs, _ = await run.main_worker(host, 2)
        elif mode == "w":
            log.write("step\n")
        expected = "earlier\n" * (mode == "a") + "step\n10\n"
        for line in ("", "12\n", "13\n"):
            log.write(line)
            expected += line
            await sweep(outputs)
            assert read(project) == {"log.csv": expected}
        log.write("at exit\n")
    baseline = Baseline.decode(outputs.baseline().encode())
    assert await Outputs(await run.copy_to(host), run.client, baseline).finish(0)
    assert read(project) == {"log.csv": f"{expected}at exit\n"}


@pytest.mark.parametrize("has_ended", [False, True])
async def test_a_resume_continues_only_the_log_of_a_stopped_script(
    has_ended: bool, project: Path
) -> None:
    for line in ("first\n", "second\n"):
        outputs, there = await Run(project).main_worker("a")
        with (there / "train.log").open("w") as log:
            log.write(line)
            outputs.capture()
            await outputs.upload("ended" if has_ended else "running")
        assert await outputs.finish(0)
    assert read(project) == {"train.log": "second\n" if has_ended else "first\nsecond\n"}


@pytest.mark.parametrize("name", ["scores.csv", "scores.json", "best.pt"])
async def test_a_rewritten_file_replaces_the_complete_one_only_when_closed(
    name: str, project: Path
) -> None:
    outputs, there = await Run(project).main_worker("a")
    write(there, {name: "complete\n"})
    await sweep(outputs)
    for is_resumed in (False, True):
        before = read(project)
        if is_resumed:
            outputs, there = await Run(project).main_worker("b")
        with (there / name).open("w", buffering=1) as file:
            print(is_resumed, file=file)
            await sweep(outputs)
            assert read(project) == before
        await sweep(outputs)
        assert read(project) == {name: f"{is_resumed}\n"}


async def test_a_log_that_is_truncated_or_rotated_begins_again(project: Path) -> None:
    outputs, there = await Run(project).main_worker("a")
    for line in ("first\n", "truncated\n", "rotated\n"):
        if line == "rotated\n":
            (there / "a.log").rename(there / "a.log.1")
        with (there / "a.log").open("w", buffering=1) as log:
            log.write(line)
            await sweep(outputs)
            assert read(project) == read(there)


async def test_a_successor_that_ends_between_two_sweeps_keeps_the_log(project: Path) -> None:
    outputs, there = await Run(project).main_worker("a")
    with (there / "train.log").open("w", buffering=1) as log:
        log.write("night\n")
        await sweep(outputs)
    outputs, there = await Run(project).main_worker("b")
    write(there, {"train.log": "last step\n"})
    await sweep(outputs)
    assert read(project) == {"train.log": "night\nlast step\n"}
