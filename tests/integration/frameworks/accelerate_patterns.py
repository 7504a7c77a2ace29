"""The ways in which people write accelerate loops, each as a function that returns what it has trained.

A pattern takes a class, which is either the product's ``Accelerator`` or `Plain`. As a script,
this file runs the named patterns as consecutive phases, and each worker saves its own results.
"""

from __future__ import annotations

import contextlib
import copy
import os
import signal
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import accelerate
import torch
from accelerate.state import AcceleratorState, GradientState
from accelerate.tracking import GeneralTracker
from accelerate.utils import DataLoaderConfiguration, ProjectConfiguration
from torch import nn
from torch.nn.functional import cross_entropy
from torch.optim import SGD, Adam, lr_scheduler
from torch.utils.data import DataLoader, IterableDataset, TensorDataset
from tqdm import tqdm

import paramserver.accelerate
from nodes.frameworks.loop.script import script_of
from nodes.frameworks.torch.state.conversion import TORCH
from tests.harness.gate import gate

Pattern = Callable[[Any], Any]

PATTERNS: dict[str, Pattern] = {}
"""The patterns whose result must be that of accelerate in one process."""


def pattern(function: Pattern) -> Pattern:
    PATTERNS[function.__name__] = function
    return function


def reset() -> None:
    """Forget the settings that accelerate shares between its instances."""
    AcceleratorState._reset_state(reset_partial_state=True)
    GradientState._reset_state()


class PlainStep(list[Any]):
    index: Any
    loss: Any


class Plain(accelerate.Accelerator):
    """Executes a ported script as accelerate's usual loop, which has one iteration for each batch."""

    def __init__(self, microbatches: int | None = None, **options: Any) -> None:
        super().__init__(**options)
        self.run = SimpleNamespace(epochs=range, state=SimpleNamespace())
        self.current = PlainStep()

    def register(self, *objects: Any) -> None:
        pass

    def steps(self, data: Any) -> Iterator[PlainStep]:
        for index, batch in enumerate(data):
            self.current[:] = [batch]
            self.current.index, rest = divmod(index, self.gradient_accumulation_steps)
            if not rest:
                self.current.loss = 0
            with self.accumulate():
                yield self.current

    def backward(self, loss: Any, weight: Any = None) -> None:
        self.current.loss += loss.detach() / self.gradient_accumulation_steps
        super().backward(loss)


def execute(name: str, accelerator: Any = paramserver.accelerate.Accelerator) -> Any:
    reset()
    torch.manual_seed(0)
    return (PATTERNS | {"saving": saving})[name](partial(accelerator, cpu=True))


def mlp() -> nn.Sequential:
    return nn.Sequential(nn.Linear(6, 9), nn.Tanh(), nn.Linear(9, 4))


def loader(**options: Any) -> DataLoader:
    """Return a loader of five batches, the last one short. Some targets are ignored, as padding is."""
    x = torch.randn(41, 6)
    y = torch.randint(4, (41,))
    y[::5] = -100
    defaults = {"batch_size": 9, "shuffle": True, "generator": torch.Generator().manual_seed(0)}
    return DataLoader(TensorDataset(x, y), **defaults | options)


@pattern
def accumulation_by_hand(accelerator: Any) -> Any:
    """The loop of accelerate's nlp_example.py."""
    accelerator = accelerator(microbatches=4)
    model = mlp()
    optimizer = Adam(model.parameters(), 0.05)
    scheduler = lr_scheduler.LinearLR(optimizer, 0.1, total_iters=6)
    model, optimizer, train, held_out, scheduler = accelerator.prepare(
        model, optimizer, loader(), loader(shuffle=False), scheduler
    )
    gathered: list[Any] = []
    for _ in accelerator.run.epochs(3):
        model.train()
        for step in accelerator.steps(train):
            for x, y in step:
                accelerator.backward(cross_entropy(model(x), y) / 2, weight=(y >= 0).sum())
            if step.index % 2 == 0:
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
        model.eval()
        gathered = []
        for x, _ in held_out:
            with torch.no_grad():
                gathered.append(accelerator.gather_for_metrics(model(x)))
    return model.state_dict(), gathered


@pattern
def accumulate(accelerator: Any) -> Any:
    """The loop of Hugging Face's no_trainer scripts, with a moving average as in diffusers."""
    accelerator = accelerator(gradient_accumulation_steps=2, microbatches=2)
    model = mlp()
    optimizer = SGD(model.parameters(), 0.5, 0.9)
    average = copy.deepcopy(model)
    model, optimizer, train = accelerator.prepare(model, optimizer, loader())
    scheduler = accelerator.prepare(lr_scheduler.StepLR(optimizer.optimizer, 2, 0.7))
    accelerator.register(average.to(accelerator.device))
    state = accelerator.run.state
    state.history = []
    for epoch in accelerator.run.epochs(3):
        for step in tqdm(accelerator.steps(train), disable=True):
            for x, y in step:
                accelerator.backward(cross_entropy(model(x), y))
            if accelerator.sync_gradients:
                norm = accelerator.clip_grad_norm_(model.parameters(), 0.3)
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
                completed_steps = 3 * epoch + step.index + 1
                state.history.append([completed_steps, step.loss.item(), norm.item()])
                for kept, new in zip(average.parameters(), model.parameters(), strict=True):
                    kept.data.lerp_(new.data, 0.1)
                if completed_steps >= 8:
                    break
    return model.state_dict(), average.state_dict(), torch.tensor(state.history)


@pattern
def in_batch_negatives(accelerator: Any) -> Any:
    """A loss that needs its whole batch, which the run must find out by itself."""
    accelerator = accelerator()
    model = mlp()
    model, optimizer, train = accelerator.prepare(model, SGD(model.parameters(), 0.2), loader())
    for _ in accelerator.run.epochs(2):
        for step in accelerator.steps(train):
            for x, _ in step:
                scores = model(x) @ accelerator.gather(model(x + 0.1)).T
                accelerator.backward(cross_entropy(scores, torch.arange(len(x))))
            optimizer.step()
            optimizer.zero_grad()
    return model.state_dict()


def fit(accelerator: Any, data: Any) -> Any:
    """Zero the gradients first, and stop through a trigger, as accelerate's early_stopping.py does."""
    model = mlp()
    model, optimizer, data = accelerator.prepare(model, SGD(model.parameters(), 0.2), data)
    trainer = SimpleNamespace(losses=[])
    accelerator.register(trainer)
    for _ in accelerator.run.epochs(3):
        for step in accelerator.steps(data):
            optimizer.zero_grad(set_to_none=step.index % 2 == 0)
            for x, y in step:
                accelerator.backward(cross_entropy(model(x), y), weight=(y >= 0).sum())
            optimizer.step()
            trainer.losses.append(step.loss.item())
            if len(trainer.losses) == 13 and accelerator.is_main_process:
                accelerator.set_trigger()
            if accelerator.check_trigger():
                break
    return model.state_dict(), torch.tensor(trainer.losses)


@pattern
def seedable_sampler(accelerator: Any) -> Any:
    config = DataLoaderConfiguration(use_seedable_sampler=True)
    return fit(accelerator(microbatches=2, dataloader_config=config), loader(generator=None))


class Stream(IterableDataset):
    def __init__(self) -> None:
        self.examples = list(loader().dataset)
        self.epoch = 0

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __iter__(self) -> Iterator[Any]:
        return iter(self.examples[self.epoch :])


@pattern
def stream(accelerator: Any) -> Any:
    return fit(accelerator(microbatches=3), DataLoader(Stream(), 9))


@pattern
def bfloat16(accelerator: Any) -> Any:
    return fit(accelerator(microbatches=2, mixed_precision="bf16"), loader())


@pattern
def loss_scaling(accelerator: Any) -> Any:
    accelerator = accelerator(microbatches=2)
    accelerator.scaler = torch.amp.GradScaler("cpu", growth_interval=4)  # only a GPU gets its own
    return fit(accelerator, loader()), accelerator.scaler.get_scale()


class Lines(GeneralTracker):
    """Appends each logged step to a file."""

    name = "lines"
    requires_logging_directory = False
    tracker = None

    def start(self) -> None:
        self.path = Path("output/steps")

    def log(self, values: Any, step: int | None = None) -> None:
        with self.path.open("a") as file:
            print(step, file=file)


def die_once(order: str) -> None:
    """Kill this process if it is the first to find a file of this name."""
    with contextlib.suppress(FileNotFoundError):
        Path(order).unlink()
        os.kill(os.getpid(), signal.SIGKILL)


def saving(accelerator: Any) -> Any:
    """Train for 50 steps with random numbers, count the examples, and write to the directory "output".

    The parameter "visits" grows by 1 / 16 for each time that an example is trained. The main process
    alone loads the parameter "loaded", and names the file that gets the result.
    """
    project = ProjectConfiguration("output", automatic_checkpoint_naming=True, total_limit=4)
    accelerator = accelerator(
        gradient_accumulation_steps=4, microbatches=4, project_config=project, log_with=Lines()
    )
    if accelerator.is_main_process:
        Path("output").mkdir(exist_ok=True)
        result = Path("output/result")
    accelerator.wait_for_everyone()
    with accelerator.main_process_first():
        data = TensorDataset(torch.randn(160, 6), torch.randint(4, (160,)), torch.arange(160))
    model = nn.Sequential(nn.Dropout(0.2), *mlp())
    optimizer = SGD(model.parameters(), 0.1, 0.9)
    model.visits = nn.Parameter(torch.zeros(160))
    optimizer.add_param_group({"params": model.visits, "lr": 1.0, "momentum": 0.0})
    model.loaded = nn.Parameter(torch.zeros(()))
    if accelerator.is_main_process:
        model.loaded.data.fill_(7)
    average = torch.optim.swa_utils.AveragedModel(model)
    model, optimizer, train = accelerator.prepare(
        model, optimizer, DataLoader(data, 4, shuffle=True)
    )
    accelerator.init_trackers("test")
    noise = torch.Generator().manual_seed(1)
    accelerator.register(average, noise)
    state = accelerator.run.state
    state.total_loss = 0.0

    def while_saving(models: Any, weights: Any, directory: Path) -> None:
        Path(directory, "model.safetensors").write_text("half")
        die_once(f"kill_while_saving_{average.n_averaged}")

    accelerator.register_save_state_pre_hook(while_saving)
    for epoch in accelerator.run.epochs(5):
        for step in accelerator.steps(train):
            number = 10 * epoch + step.index
            gate(number)
            for x, y, indices in step:
                if accelerator.is_main_process:
                    die_once(f"kill_in_step_{number}")
                noisy = x + torch.rand(6, generator=noise)
                accelerator.backward(cross_entropy(model(noisy), y) - model.visits[indices].mean())
            if accelerator.sync_gradients:
                optimizer.step()
                optimizer.zero_grad()
                average.update_parameters(model)
                state.total_loss += step.loss.item()
                accelerator.log({"loss": step.loss.item()}, step=number)
        accelerator.save_state()
        accelerator.wait_for_everyone()
    accelerator.save_model(accelerator.unwrap_model(model), "output")
    accelerator.save(state.total_loss, "output/total.pt")
    if accelerator.is_main_process:
        result.write_text(f"{model.loaded.item()} {average.n_averaged}")
    accelerator.end_training()
    return model.state_dict(), average.state_dict(), state.total_loss


if __name__ == "__main__":
    for chosen in sys.argv[1:]:
        result = execute(chosen)
        if not script_of(TORCH).is_catching_up:
            torch.save(result, f"{chosen}-{os.getpid()}.pt")
