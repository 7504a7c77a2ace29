"""Benchmarks the prediction service against a bare aiohttp server that echoes JSON."""

from __future__ import annotations

import asyncio
import json
import re
import time
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import psutil
from aiohttp import web

import paramserver
from paramserver.config.address import join_address, split_address
from paramserver.errors import ParamserverError
from scripts.benchmarks.harness.channel import ParentChannel
from scripts.benchmarks.harness.comparison import Contender, compare
from scripts.benchmarks.harness.processes import BenchProcess, Children
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case, Prepared
from scripts.benchmarks.harness.suite import Settings, Suite

PUMPS = Path(__file__).resolve().parents[3] / "examples/pumps.csv"
ROW = {"hours": 12000, "temperature": 55.1, "vibration": 2.4, "maker": "Brink", "outdoors": True}
CLIENTS = 32
ROUND_SECONDS = 2.0


async def serve_model(channel: ParentChannel) -> None:
    """Run the prediction service."""
    from nodes.builtin.inference.serving.predictor import Predictor
    from nodes.builtin.inference.serving.service import PredictionService

    service = PredictionService(Predictor(paramserver.load(channel.settings["model"])))
    async with service.listening("127.0.0.1", 0) as address:
        await channel.serve(address)


async def serve_echo(channel: ParentChannel) -> None:
    """Run aiohttp's low-level server, which parses each body and sends it back."""

    async def echo(request: web.BaseRequest) -> web.Response:
        return web.json_response(await request.json())

    server = web.Server(echo, access_log=None)
    async with await asyncio.get_running_loop().create_server(server, "127.0.0.1", 0) as listener:
        await channel.serve(join_address(*listener.sockets[0].getsockname()))


class Load(Contender):
    """Clients that each post a row as soon as their last one is answered.

    They write raw HTTP, because an HTTP client library would be slower than either server.
    """

    def __init__(self, server: BenchProcess) -> None:
        self._server = server
        self.requests = 0
        self.resident: list[int] = []

    async def prepare(self, case: Case) -> Prepared:
        """Warm up."""
        await self.measure()
        return Prepared()

    async def measure(self) -> dict[str, float]:
        """Return the seconds per request."""
        started = time.monotonic()
        async with asyncio.timeout(30 * ROUND_SECONDS):
            clients = (self._client(started + ROUND_SECONDS) for _ in range(CLIENTS))
            count = sum(await asyncio.gather(*clients))
        self.requests += count
        self.resident.append(psutil.Process(self._server.pid).memory_info().rss)
        return {"seconds": (time.monotonic() - started) / count}

    async def _client(self, until: float) -> int:
        body = json.dumps(ROW)
        count = 0
        head = f"POST /predict HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(body)}\r\n\r\n"
        reader, writer = await asyncio.open_connection(*split_address(self._server.address))
        while time.monotonic() < until:
            writer.write((head + body).encode())
            reply = await reader.readuntil(b"\r\n\r\n")
            length = re.search(rb"Content-Length: (\d+)", reply)
            if length is None or not reply.startswith(b"HTTP/1.1 200"):
                raise ParamserverError(f"{self._server.name}: unexpected reply {reply[:40]!r}")
            await reader.readexactly(int(length[1]))
            count += 1
        writer.close()
        return count


async def run(settings: Settings, reporter: Reporter) -> None:
    """Measure requests per second, and the service's memory."""
    case = Case(f"pumps/{CLIENTS}-clients", "requests/s", 1.0, target=0.5)
    if not reporter.selects(case):
        return
    async with Children(SUITE.name, settings) as children:
        model = children.enter_context(TemporaryDirectory(prefix="bench-"))
        options: dict[str, Any] = {"label": "state", "epochs": 1, "peers": 1, "device": "numpy"}
        await asyncio.to_thread(paramserver.train, PUMPS, output=model, progress=False, **options)
        own: dict[str, Any] = {"cores": settings.pair[:1], "model": model}
        servers = [await children.start(role, ours=role == "model", **own) for role in ROLES]
        ours, echo = map(Load, servers)
        await compare(reporter, SUITE.name, [case], ours, {"echo": echo}, settings.rounds)
        first, last = (size / 1e6 for size in (ours.resident[0], ours.resident[-1]))
        reporter.note(
            f"resident memory: {first:.1f} MB after the warm-up, {last:.1f} MB after "
            f"{ours.requests:,} requests"
        )


ROLES = {"model": serve_model, "echo": serve_echo}
SUITE = Suite(
    "serving",
    "the prediction service on the pumps model, vs. a bare aiohttp server that echoes JSON",
    ("one row per request over keep-alive connections; each server is pinned to one core",),
    run,
)
