"""The ``paramserver generate`` command: sample text from a character-level language model."""

from __future__ import annotations

import sys
from typing import Annotated

import typer

from nodes.builtin.inference.evaluation import open_forward
from nodes.builtin.inference.generation import generate as write
from nodes.cli.model import Device, ModelArgument, load_run
from paramserver.base.wording import escape_controls


def generate(
    model: ModelArgument,
    prompt: Annotated[str, typer.Option(help="Text to continue.")] = "\n",
    length: Annotated[int, typer.Option(min=1, help="Number of characters to generate.")] = 500,
    temperature: Annotated[
        float, typer.Option(min=0, max=100, help="Sampling temperature; 0 is greedy decoding.")
    ] = 0.8,
    seed: Annotated[int, typer.Option(min=0, help="Random seed for sampling.")] = 0,
    device: Device = "auto",
) -> None:
    """Generate text with a trained character-level language model."""
    trained = load_run(model)
    with open_forward(device, trained) as (forward, _):
        text = write(trained, prompt, length, temperature=temperature, seed=seed, forward=forward)
        print(prompt, end="")
        at_terminal = sys.stdout is not None and sys.stdout.isatty()
        for character in text:
            print(escape_controls(character) if at_terminal else character, end="")
            sys.stdout.flush()
    print()
