"""Runs `paramserver train` locally for the end-to-end benchmarks; startup time is excluded."""

from __future__ import annotations

import asyncio
import json
import os
import signal
from collections.abc import Callable, Coroutine, Mapping, Sequence
from pathlib import Path
from secrets import token_hex
from typing import Any

import numpy as np

from nodes.builtin.data import load_dataset
from nodes.builtin.data.config import DataConfig
from nodes.builtin.data.text.shakespeare import DIRECTORY, FILE
from paramserver.errors import NotReady
from paramserver.training.events import EVENTS_FILE
from scripts.benchmarks.harness.pinning import pinned_command
from scripts.benchmarks.harness.results import Case, Prepared
from scripts.benchmarks.harness.suite import Settings
from scripts.benchmarks.suites.networks import CHARACTERS, LEARNING_RATE

NETWORK = "784-512-512-10"
FEATURES, CLASSES = 784, 10
IMAGE = (28, 28)
BATCH = 128
PEERS = 2
EPOCHS = 2
ROWS = 60000
QUICK_ROWS = 2560
TEXT_LENGTH = 1_000_000
RUN_TIMEOUT = 300.0
SHUTDOWN_TIMEOUT = 5.0

Event = dict[str, Any]
"""One line of a run's event log."""
FaultInjector = Callable[[int, Path], Coroutine[Any, Any, None]]
"""Injects faults into a run, given the launcher's PID and the run's output directory."""


async def no_faults(_launcher: int, _output: Path) -> None:
    """Inject no faults."""


def prepare_data(directory: Path, *, quick: bool) -> tuple[dict[str, Any], str]:
    """Return the ``data`` section of a recipe, and a description of the data set.

    Uses MNIST if it is in ``$PARAMSERVER_DATA/mnist``. Otherwise writes synthetic data of the same
    shape to ``directory``.
    """
    data_root = os.environ.get("PARAMSERVER_DATA")
    if data_root and not quick and (mnist := Path(data_root).absolute() / "mnist").is_dir():
        return {"source": "mnist", "path": str(mnist)}, f"MNIST from {mnist}"
    rows = QUICK_ROWS if quick else ROWS
    source = np.random.default_rng(1)
    arrays = {}
    for suffix, count in (("", rows), ("_test", 256)):
        x = source.integers(0, 256, (count, FEATURES), np.uint8)
        arrays[f"x{suffix}"] = x.reshape(count, *IMAGE)
        # A learnable label: the index of the brightest band of the image.
        sums = x[:, : FEATURES // 10 * 10].reshape(count, 10, -1).sum(axis=2)
        arrays[f"y{suffix}"] = sums.argmax(axis=1)
    path = directory / "synthetic.npz"
    np.savez(path, allow_pickle=False, **arrays)
    reason = "--quick" if quick else "$PARAMSERVER_DATA/mnist not found"
    return {
        "source": "npz",
        "path": str(path),
        "classes": CLASSES,
        "rescale_pixels": True,
    }, f"{rows:,} synthetic MNIST-shaped examples ({reason})"


def save_arrays(directory: Path, data: Mapping[str, Any]) -> tuple[Path, Path, int]:
    """Save the training set for PyTorch; return the files of inputs and labels, and their rows."""
    dataset = load_dataset(DataConfig.model_validate(data))
    inputs, labels = directory / "x.npy", directory / "y.npy"
    np.save(inputs, dataset.train_x.astype(np.float32) * np.float32(dataset.scale))
    np.save(labels, dataset.train_y.astype(np.int64))
    return inputs, labels, len(dataset.train_x)


def prepare_text(directory: Path) -> tuple[dict[str, Any], str]:
    """Like `prepare_data`, for Tiny Shakespeare or else random text with as many characters."""
    data_root = os.environ.get("PARAMSERVER_DATA")
    if data_root and (path := Path(data_root).absolute() / DIRECTORY / FILE).is_file():
        return {"path": str(path)}, f"Tiny Shakespeare from {path}"
    path = directory / "synthetic.txt"
    codes = np.random.default_rng(1).integers(0, CHARACTERS, TEXT_LENGTH, np.uint8) + ord("0")
    path.write_bytes(codes.tobytes())
    return {"path": str(path)}, f"random text ($PARAMSERVER_DATA/{DIRECTORY} not found)"


class TrainCommand:
    """A `Contender` that runs `paramserver train` once per round, with ``overrides`` as ``--set``."""

    description = ""

    def __init__(
        self,
        directory: Path,
        settings: Settings,
        cores: tuple[int, ...],
        data: dict[str, Any],
        **overrides: Any,
    ) -> None:
        self._directory = directory
        self._cores = cores
        self._name = token_hex(4)
        self._runs = 0
        self.seconds = 0.0
        """Total training time over all rounds."""
        self.checkpoints = 0
        """Number of checkpoints written during training."""
        values = {
            **data_keys(data),
            "consistency": "bsp",
            "cluster.peers": PEERS,
            "train.batch_size": BATCH,
            "train.epochs": 1 if settings.quick else EPOCHS,
            "train.optimizer": "sgd",
            "train.learning_rate": LEARNING_RATE,
            "device.select": settings.device,
            "device.cores": 1,
            **overrides,
        }
        self._options = set_options(values)

    async def prepare(self, case: Case) -> Prepared:
        """Do nothing: every round starts a new process, whose startup is not timed."""
        return Prepared()

    async def measure(self) -> dict[str, float]:
        """Train, and return the training seconds per example; raises like `train`."""
        result, events = await self.train()
        self.seconds += result["seconds"]
        self.checkpoints += sum(
            event["kind"] == "checkpoint" and event["error"] is None for event in events
        )
        return {"seconds": result["seconds"] / result["examples"]}

    async def wait_idle(self) -> None:
        """Do nothing: the command has already exited."""

    async def train(
        self, inject_faults: FaultInjector = no_faults
    ) -> tuple[dict[str, Any], list[Event]]:
        """Run the command while ``inject_faults`` runs; return its JSON result and its events.

        Raises:
            NotReady: The command failed or timed out.
        """
        self._runs += 1
        output = self._directory / f"run-{self._name}-{self._runs}"
        log = output.with_suffix(".log")
        process = await start_training("mnist", self._options, self._cores, output, log)
        injector = asyncio.create_task(inject_faults(process.pid, output))
        try:
            async with asyncio.timeout(RUN_TIMEOUT):
                out, _ = await process.communicate()
        except TimeoutError:
            raise NotReady(f"paramserver train timed out after {RUN_TIMEOUT:g} s") from None
        finally:
            injector.cancel()
            await terminate(process)
        if process.returncode != 0:
            raise NotReady(
                f"paramserver train exited with code {process.returncode}: {log_tail(log)}"
            )
        return json.loads(out), read_events(output)


def data_keys(data: Mapping[str, Any]) -> dict[str, Any]:
    """Return a recipe's ``data`` section by dotted key."""
    return {f"data.{key}": value for key, value in data.items()}


def set_options(values: Mapping[str, Any]) -> list[str]:
    """Return the arguments of ``--set`` for values by dotted key."""
    toml = json.JSONEncoder(separators=(", ", " = ")).encode
    return [
        f"{key}={value if isinstance(value, str) else toml(value)}" for key, value in values.items()
    ]


def train_arguments(recipe: str, options: Sequence[str], output: Path) -> list[str]:
    """Return the arguments for `paramserver train --json`, with each of ``options`` as a ``--set``."""
    return ["train", recipe, "--json", f"--output={output}", *(f"--set={text}" for text in options)]


async def start_training(
    recipe: str, options: Sequence[str], cores: tuple[int, ...], output: Path, log: Path
) -> asyncio.subprocess.Process:
    """Start `paramserver train` on ``cores``; see `train_arguments`."""
    return await start_module(
        ["paramserver", *train_arguments(recipe, options, output)], cores, log
    )


async def start_module(
    command: Sequence[str], cores: tuple[int, ...], log: Path, env: Mapping[str, str] | None = None
) -> asyncio.subprocess.Process:
    """Start a Python module with its arguments on ``cores``; its stderr goes to ``log``."""
    with log.open("wb") as errors:
        return await asyncio.create_subprocess_exec(
            *pinned_command(cores, *command),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=errors,
            start_new_session=True,
            env=env,
        )


def read_events(output: Path) -> list[Event]:
    """Return the events logged so far in a run's output directory."""
    try:
        *lines, _unfinished = (output / EVENTS_FILE).read_text().split("\n")
    except FileNotFoundError:
        return []
    return [json.loads(line) for line in lines]


def log_tail(log: Path) -> str:
    """Return the last four lines of a log file, joined into one."""
    return " | ".join(log.read_text(errors="replace").splitlines()[-4:])


async def terminate(process: asyncio.subprocess.Process) -> None:
    """Stop a process with SIGTERM, then SIGKILL; its children exit with it."""
    for number in (signal.SIGTERM, signal.SIGKILL):
        if process.returncode is None:
            process.send_signal(number)
            try:
                async with asyncio.timeout(SHUTDOWN_TIMEOUT):
                    await process.wait()
            except TimeoutError:
                continue
