"""``paramserver predict --listen``: serve a model over HTTP until a signal arrives."""

from __future__ import annotations

import asyncio

from nodes.builtin.inference.evaluation import open_forward
from nodes.builtin.inference.serving.predictor import Predictor
from nodes.builtin.inference.serving.service import PredictionService
from nodes.builtin.inference.trained import TrainedModel
from paramserver.base.loop import run_loop
from paramserver.base.wording import echo
from paramserver.cli.signals import Signals
from paramserver.config.address import is_loopback, split_address
from paramserver.errors import UserError


def serve_predictions(trained: TrainedModel, listen: str, device: str) -> None:
    """Serve a model, and exit by the signal that ends the service.

    Args:
        trained: The model.
        listen: ``HOST:PORT``, or a port on loopback.
        device: The value of ``--device``.
    """
    try:
        host, port = split_address(f"127.0.0.1:{listen}" if listen.isdecimal() else listen)
    except ValueError as error:
        raise UserError(f"--listen {listen}: {error}") from None

    async def serve(predictor: Predictor) -> Signals:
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
        signals = run_loop(serve(Predictor(trained, forward)))
    signals.reraise()
