"""Fixtures: a real browser, and a sample status document for it to display."""

from __future__ import annotations

import os
import shutil
from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio
from playwright.async_api import Browser, Page, async_playwright, expect

BROWSERS = ("chromium", "chromium-browser", "google-chrome")


@pytest_asyncio.fixture(loop_scope="module", scope="module")
async def browser() -> AsyncIterator[Browser]:
    """The system's Chromium, headless."""
    executable = next(filter(None, map(shutil.which, BROWSERS)), None)
    if executable is None:
        pytest.skip(
            f"NO BROWSER: none of {', '.join(BROWSERS)} is installed, the page goes untested"
        )
    expect.set_options(timeout=30_000)
    # Chromium's sandbox refuses to run as root.
    flags = ["--no-sandbox"] if os.geteuid() == 0 else []
    async with async_playwright() as playwright:
        chromium = await playwright.chromium.launch(executable_path=executable, args=flags)
        yield chromium
        await chromium.close()


@pytest_asyncio.fixture(loop_scope="module")
async def page(browser: Browser) -> AsyncIterator[Page]:
    """A tab of a laptop's size. An exception in a script of the page fails the test."""
    errors: list[str] = []
    async with await browser.new_context(viewport={"width": 1280, "height": 800}) as context:
        opened = await context.new_page()
        opened.on("pageerror", lambda error: errors.append(str(error)))
        yield opened
    assert errors == []


@pytest.fixture
def document() -> dict[str, Any]:
    """The status document of the scheduler's peer in a four-peer cluster that is training."""
    return {
        "version": 4,
        "cluster": "local",
        "peer": {
            "name": "peer-0",
            "incarnation": 123,
            "roles": ["shard", "worker"],
            "address": "127.0.0.1:7000",
            "device": "PoCL, cpu-cascadelake",
            "uptime": 3723.4,
            "pid": 4711,
        },
        "coordinator": {
            "kind": "embedded",
            "state": "connected",
            "leader": "peer-1",
            "term": [1, 17],
            "is_leader": False,
            "faults": {"/local/1/members/x": "invalid member: not a JSON object"},
        },
        "members": {
            "peer-0": {
                "incarnation": 123,
                "roles": ["shard", "worker"],
                "address": "127.0.0.1:7000",
                "status": "127.0.0.1:41000",
                "device": "PoCL, cpu-cascadelake",
            },
            "peer-1": {
                "incarnation": 124,
                "roles": ["shard", "worker"],
                "address": "127.0.0.1:7001",
                "status": "127.0.0.1:41001",
                "device": "NVIDIA H200",
            },
            "peer-10": {
                "incarnation": 126,
                "roles": ["worker"],
                "address": "10.0.0.5:7010",
                "status": "b.example:41010",
                "device": "numpy",
            },
            "peer-2": {
                "incarnation": 125,
                "roles": [],
                "address": "127.0.0.1:7002",
                "status": "[::1]:41002",
                "device": None,
            },
        },
        "map": {
            "revision": 3,
            "tables": {
                "mnist-mlp/model": {
                    "size": 669706,
                    "slices": 17,
                    "replicas": 1,
                    "target_replicas": 2,
                    "local_slices": 9,
                    "step": 1412,
                    "updates": 1412,
                    "duplicate": 3,
                    "rejected": 0,
                    "staleness": {"mean": 0.134, "max": 3},
                },
                "other": {
                    "size": 256,
                    "slices": 1,
                    "replicas": 2,
                    "target_replicas": 2,
                    "local_slices": 0,
                },
            },
        },
        "run": {
            "run": "mnist-mlp",
            "attempt": 1,
            "phase": "train",
            "status": "running",
            "error": None,
            "cause": None,
            "exit_code": 0,
            "consistency": "ssp",
            "epochs": 3,
            "total_epochs": 5,
            "step": 0,
            "steps": 1412,
            "examples": 180736,
            "total_examples": 300000,
            "examples_per_epoch": 60000,
            "repeated_examples": 128,
            "seconds": 9.4,
            "samples_per_second": 19227.2,
            "loss": 0.08123,
            "metrics": {"loss": 0.0521, "accuracy": 0.9843},
            "learning_rate": 0.05,
            "batch_size": 128,
            "test_metrics": {},
            "staleness": {"mean": 1.2, "bound": 4, "max_lead": 3},
            "pushes": {"applied": 1412, "duplicate": 3, "rejected": 0},
            "workers": {
                "peer-0": {
                    "incarnation": 123,
                    "device": "PoCL, cpu-cascadelake",
                    "step": 706,
                    "examples": 90368,
                    "samples_per_second": 9613.6,
                    "seconds_since_contact": 0.04,
                    "responds": True,
                },
                "peer-1": {
                    "incarnation": 124,
                    "device": "NVIDIA H200",
                    "step": 704,
                    "examples": 90112,
                    "samples_per_second": 9586.4,
                    "seconds_since_contact": 2.21,
                    "responds": True,
                },
            },
            "time_breakdown": {
                "total": {"compute": 12.0, "network": 3.0, "waiting": 5.0},
                "workers": {
                    "peer-0": {"compute": 3.0, "network": 2.0, "waiting": 5.0},
                    "peer-1": {"compute": 9.0, "network": 1.0, "waiting": 0.0},
                },
            },
            "stragglers": {"peer-1": "no progress for 10.1 s"},
            "evicted": {"peer-10": "no heartbeat for 7.1 s", "peer-3": "told to leave"},
            "eviction_causes": {"peer-3": "left"},
            "waits_for": None,
            "earlier_examples": {"peer-10": 256},
            "spares": {},
            "disabled": [],
            "deferred": [],
            "pretraining": None,
            "stopped_because": None,
            "elapsed": 80.0,
            "validation": {
                "last": {
                    "epoch": 3,
                    "steps": 1407,
                    "metrics": {"loss": 0.0913, "accuracy": 0.9712},
                },
                "best": {"epoch": 2, "steps": 938, "metrics": {"loss": 0.0899, "accuracy": 0.9733}},
            },
            "curves": {
                "training": {
                    "examples": [30000, 60000, 90000, 120000, 150000, 180736],
                    "metrics": {
                        "loss": [0.9, 0.31, 0.2, 0.12, 0.09, 0.0521],
                        "accuracy": [0.71, 0.9, 0.94, 0.96, 0.975, 0.9843],
                    },
                    "learning_rate": [0.1, 0.1, 0.1, 0.05, 0.05, 0.05],
                },
                "validation": {
                    "examples": [60000, 120000, 180000],
                    "metrics": {"loss": [0.21, 0.0899, 0.0913], "accuracy": [0.93, 0.9733, 0.9712]},
                    "learning_rate": [0.1, 0.05, 0.05],
                },
            },
            "events": [
                {"elapsed": 0.1, "kind": "joined", "message": "peer-0 joined"},
                {"elapsed": 0.8, "kind": "phase", "message": "training started"},
                {"elapsed": 2.0, "kind": "epoch"},
                {"elapsed": 3.0, "kind": "checkpoint", "message": "saved", "error": None},
                {
                    "elapsed": 75.2,
                    "kind": "evicted",
                    "message": "peer-10 was evicted: no heartbeat for 7.1 s",
                },
            ],
        },
    }
