"""PyTorch scripts under `paramserver run`: the same bits as in one process, also under faults.

`test_torch_loops` compares the results of one process with those of plain PyTorch.
"""

import contextlib
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

import paramserver.torch
from tests.harness.gate import Gate
from tests.harness.process import WITHOUT_LINUX, Running, children_of, run, uses_memfd
from tests.harness.scripts import PATIENCE, THREADS, new_script, train, train_with_faults
from tests.integration.frameworks import large_gradients, torch_patterns
from tests.integration.frameworks.torch_patterns import PATTERNS, SET_UP, execute

pytestmark = [
    pytest.mark.timeout(900),
    pytest.mark.filterwarnings("ignore:.*is multi-threaded, use of fork"),
]

SCRIPT = Path(torch_patterns.__file__)
REPRODUCIBLE = [*PATTERNS, "compiled", "noisy_resampling"]


@pytest.fixture(autouse=True)
def one_thread() -> Iterator[None]:
    """Compute with as many threads as each worker has, since rounding depends on their number."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


def results(directory: Path, name: str) -> list[Any]:
    """Return a pattern's result in each worker that has finished it."""
    return [torch.load(path) for path in directory.glob(f"{name}-*.pt")]


def alone(name: str) -> Any:
    with new_script():
        return execute(name, paramserver.torch.prepare)


def test_workers_are_set_up_alike_and_have_the_bits_of_one_process(tmp_path: Path) -> None:
    """This is one test, because pytest-xdist would repeat a shared run in each of its processes."""
    train(tmp_path, "--workers", "3", "--shards", "1", str(SCRIPT), *SET_UP, *REPRODUCIBLE)
    for name in (*SET_UP, *REPRODUCIBLE):
        assert_close = partial(torch.testing.assert_close, rtol=0, msg=f"{name}: {{}}".format)
        first, *others = results(tmp_path, name)
        assert_close(others, [first] * 2, atol=0)
        if name in REPRODUCIBLE:
            # A limit on the size changes the order of the additions with each worker's share.
            assert_close(first, alone(name), atol=1e-6 if name == "limited_microbatch_size" else 0)


@pytest.mark.usefixtures("no_orphans")
def test_kills_a_join_in_mid_epoch_and_a_resume_change_no_bit(tmp_path: Path) -> None:
    result = train_with_faults(tmp_path, SCRIPT, "noisy_resampling")
    assert (result["steps"], result["examples"]) == (50, 800)
    expected = alone("noisy_resampling")
    torch.testing.assert_close(results(tmp_path, "noisy_resampling"), [expected], rtol=0, atol=0)
    exported = load_file(tmp_path / "disturbed/model.safetensors")
    torch.testing.assert_close(exported, expected[0], rtol=0, atol=0)


@pytest.mark.long
@pytest.mark.usefixtures("no_orphans")
def test_faults_change_no_bit_of_a_large_model_with_mixed_types(tmp_path: Path) -> None:
    train_with_faults(tmp_path, Path(large_gradients.__file__))
    with new_script():
        expected = large_gradients.train()
    exported = load_file(tmp_path / "disturbed/model.safetensors")
    torch.testing.assert_close(exported, expected, rtol=0, atol=0)


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="NOT LINUX: the memory was not measured")
def test_a_bfloat16_parameter_takes_at_most_twelve_bytes_on_a_peer(tmp_path: Path) -> None:
    def peak(width: int) -> int:
        command = ("run", "--json", "--peers", "2", large_gradients.__file__, str(width))
        samples = []
        with Running("paramserver", *command, cwd=tmp_path) as running:
            while running.process.poll() is None:
                samples.append(memory_of(running.process.pid))
                with contextlib.suppress(subprocess.TimeoutExpired):
                    running.process.wait(0.25)
            assert running.finish(PATIENCE)[0] == 0, running.stderr
        return max(samples)

    assert 8 < (peak(5000) - peak(1)) / 2e8 <= 12


def memory_of(pid: int) -> int:
    """Return the anonymous and shared bytes of a process and its descendants."""
    try:
        text = Path(f"/proc/{pid}/smaps_rollup").read_text()
        own = 1024 * sum(map(int, re.findall(r"Pss_(?:Anon|Shmem): +(\d+)", text)))
        return own + sum(map(memory_of, children_of(pid)))
    except OSError:
        return 0


@pytest.mark.usefixtures("no_orphans")
@pytest.mark.long  # system/process/test_without_linux.py covers this
def test_a_kill_changes_no_bit_without_what_macos_lacks(tmp_path: Path) -> None:
    gate = Gate(tmp_path / "gate", 4)
    command = ("run", "--json", *THREADS, "--peers", "2", str(SCRIPT), "loader_process")
    with Running("paramserver", *command, cwd=tmp_path, **WITHOUT_LINUX, **gate.env) as running:
        running.wait_until(lambda: len(gate.arrived()) == 2, PATIENCE)
        assert not any(map(uses_memfd, [running.process.pid, *running.children().values()]))
        victim = gate.arrived()[0]
        assert any("--multiprocessing-fork" in words for words in children_of(victim).values())
        os.kill(victim, signal.SIGKILL)
        gate.move(100)
        code, result = running.finish(PATIENCE)
    assert (code, result["steps"], result["restarts"]) == (0, 20, 0), running.stderr
    found = results(tmp_path, "loader_process")
    torch.testing.assert_close(found[0], alone("loader_process"), rtol=0, atol=0)


@pytest.mark.usefixtures("no_orphans")
def test_a_faulty_worker_is_quarantined_and_drifting_ones_are_named(tmp_path: Path) -> None:
    options = (*THREADS, "--workers", "3", "--shards", "1", "--output", "out")
    command = ("run", *options, str(SCRIPT), "faulty_hardware", "drift")
    done = run("paramserver", *command, cwd=tmp_path, seconds=PATIENCE)
    assert done.returncode == 2, done.stderr
    assert "quarantined" in done.stderr
    assert re.search(r"worker-\d and worker-\d differ in ParameterDict\.w ", done.stderr), (
        done.stderr
    )
    _faulty, *others = dict.fromkeys((tmp_path / "faulty").read_text().split())
    found = [torch.load(tmp_path / f"faulty_hardware-{pid}.pt") for pid in others[:2]]
    torch.testing.assert_close(found, [alone("faulty_hardware")] * 2, rtol=0, atol=0)


def test_a_script_without_prepare_is_stopped_at_its_first_step(tmp_path: Path) -> None:
    lines = ("import torch", "sgd = torch.optim.SGD([torch.ones(1)])", "while True: sgd.step()")
    (tmp_path / "alone.py").write_text("\n".join(lines))
    done = run("paramserver", "run", "--peers", "1", "alone.py", cwd=tmp_path, seconds=PATIENCE)
    assert done.returncode == 2, done.stderr
    assert re.search(r"alone\.py:3: .*paramserver\.torch\.prepare", done.stderr), done.stderr
