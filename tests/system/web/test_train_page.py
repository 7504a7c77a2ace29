"""The status page of a real `paramserver train` run, followed in a browser until it ends."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest
from playwright.async_api import Browser, expect

from tests.harness.process import Hold
from tests.system.process.test_progress import InTerminal

pytestmark = pytest.mark.asyncio(loop_scope="module")

TRAIN = ("paramserver", "train", "digits", "--epochs", "10", "--output", "out")
VALIDATED = ("--set", "data.validation=0.1")


async def test_page_follows_the_run_and_lingers(
    browser: Browser, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, no_orphans: None
) -> None:
    monkeypatch.setenv("PARAMSERVER_STATUS__LINGER", "600")
    hold = Hold(tmp_path, gradients=200)
    for name, value in hold.env.items():
        monkeypatch.setenv(name, value)
    errors: list[str] = []
    requests: list[str] = []
    context = await browser.new_context()
    page = await context.new_page()
    page.on("pageerror", lambda error: errors.append(str(error)))
    page.on("request", lambda request: requests.append(request.url))
    with InTerminal(*TRAIN, *VALIDATED, cwd=tmp_path, columns=100) as running:
        running.wait_until(lambda: "status page: " in running.stderr)
        match = re.search(r"status page: (http://\S+)", running.stderr)
        assert match is not None
        await page.goto(match[1])
        phase = page.locator("#run-state")
        rows = page.locator("#workers tbody tr")
        await expect(phase).to_have_text(re.compile("training|validating"))
        await expect(rows).to_have_count(2)
        curves = page.locator("#chart-loss polyline")
        await expect(curves).to_have_count(2)
        await expect(curves.first).to_have_attribute("points", re.compile(r"(\S+ ){30}\S"))
        await page.reload()
        await expect(curves).to_have_count(2)
        points = str(await curves.first.get_attribute("points"))
        assert len(points.split()) > 30, "a reloaded page has the whole curve"
        hold.release()

        await expect(phase).to_have_text("done", timeout=60_000)
        running.wait_until(lambda: "status page open for 600 s" in running.stderr)
        lines = running.stderr.rstrip().splitlines()
        assert lines[-2] == "model: out/model.safetensors", "output ends before the page lingers"
        assert json.loads((tmp_path / "out/result.json").read_text())["status"] == "done"
        assert running.children() == {}
        await page.reload()
        await expect(phase).to_have_text("done")
        await expect(page.locator("#run-numbers dt").first).to_have_text("Test accuracy")
        await expect(page.locator("#run-note")).to_contain_text("after 10 epochs")
        await expect(rows.first).to_contain_text("ended")
        running.type("\x03")
        assert running.end() == 0, "the run's own exit code"
    await expect(page.locator("#connection")).to_have_text(re.compile("^final"))
    await expect(page.locator("#banner")).to_be_hidden()
    assert errors == []
    assert all(url.startswith(match[1]) for url in requests)
    await context.close()
