"""The command ``paramserver generate``: text by a model of characters."""

from __future__ import annotations

import sys
from typing import Annotated

import typer

from nodes.cli.model import ModelArgument, load_run
from nodes.inference.generation import generate as write
from nodes.reports.evaluation import open_forward
from paramserver.base.wording import escape_controls


def generate(
    model: ModelArgument,
    prompt: Annotated[str, typer.Option(help="The text to go on from.")] = "\n",
    length: Annotated[int, typer.Option(min=1, help="How many characters to write.")] = 500,
    temperature: Annotated[
        float, typer.Option(min=0, max=100, help="Below 1 more probable, 0 the most probable.")
    ] = 0.8,
    seed: Annotated[int, typer.Option(min=0, help="Another seed writes another text.")] = 0,
    device: Annotated[
        str, typer.Option(help="auto, cpu, gpu, an index, a name, or numpy.")
    ] = "auto",
) -> None:
    """Write text with a model that was trained on text."""
    trained = load_run(model)
    with open_forward(device, trained) as (forward, _):
        text = write(trained, prompt, length, temperature=temperature, seed=seed, forward=forward)
        print(prompt, end="")
        at_terminal = sys.stdout is not None and sys.stdout.isatty()
        for character in text:
            print(escape_controls(character) if at_terminal else character, end="")
            sys.stdout.flush()
    print()
