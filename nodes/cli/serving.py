"""The ``paramserver serve`` command: serve a model over HTTP until a signal arrives."""

from __future__ import annotations

import asyncio
from typing import Annotated

import typer

from nodes.builtin.inference.evaluation import open_forward
from nodes.builtin.inference.serving.predictor import Predictor
from nodes.builtin.inference.serving.service import PredictionService
from nodes.cli.model import HostOrDevice, ModelArgument, load_run
from paramserver.base.loop import run_loop
from paramserver.base.wording import echo
from paramserver.cli.signals import Signals
from paramserver.config.address import is_loopback, split_address
from paramserver.errors import UserError


def serve(
    model: ModelArgument,
    listen: Annotated[
        str,
        typer.Option(metavar="[HOST:]PORT", help="Address to listen on. Default host: loopback."),
    ] = "8000",
    device: HostOrDevice = "numpy",
) -> None:
    """Serve a model's predictions over HTTP, until Ctrl-C or SIGTERM."""
    try:
        host, port = split_address(f"127.0.0.1:{listen}" if listen.isdecimal() else listen)
    except ValueError as error:
        raise UserError(f"--listen {listen}: {error}") from None

    trained = load_run(model)

    async def run(predictor: Predictor) -> Signals:
        stop = asyncio.Event()
        signals = Signals(lambda _: stop.set())
        signals.install()
        async with PredictionService(predictor).listening(host, port) as address:
            echo(f"serving {trained!r}: POST JSON rows to http://{address}/predict")
            if not is_loopback(host):
                echo("warning: anyone who reaches this port can use the model; there is no TLS")
            await stop.wait()
        return signals

    with open_forward(device, trained) as (forward, _):
        signals = run_loop(run(Predictor(trained, forward)))
    signals.reraise()
