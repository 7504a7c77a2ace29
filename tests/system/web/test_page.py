"""The status page in a real browser."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from typing import Any

import aiohttp
import pytest
import pytest_asyncio
from playwright.async_api import Locator, Page, expect

from paramserver.monitor.status.document import describe_ending
from paramserver.monitor.status.overview import Ending, RunFacts, summarize_run
from paramserver.monitor.status.server import MAX_CONNECTIONS, StatusServer

pytestmark = pytest.mark.asyncio(loop_scope="module")

CHANGED = "Run on cluster changed, seen from peer-0"
XSS_PAYLOAD = '<script>window.owned = 1</script><img src=x onerror="window.owned = 1">"&amp;'


@dataclass
class Tab:
    """A browser tab on a status server, with its console errors and requested URLs."""

    page: Page
    document: dict[str, Any]
    server: StatusServer
    address: str
    errors: list[str] = field(default_factory=list)
    requests: list[str] = field(default_factory=list)

    async def open(self, state: str = "live") -> None:
        await self.page.goto(f"http://{self.address}/")
        await self.expect_text("#connection", state)

    async def expect_text(self, selector: str, text: str | re.Pattern[str]) -> None:
        await expect(self.page.locator(selector)).to_have_text(text)

    async def rows(self, table: str) -> list[list[str]]:
        """Return the cell texts of a table's body."""
        rows = self.page.locator(f"#{table} tbody tr")
        return [await self._cells(row) for row in await rows.all()]

    async def lines(self) -> list[Locator]:
        """Return the polylines of all charts."""
        return await self.page.locator("polyline").all()

    async def _cells(self, row: Locator) -> list[str]:
        cells = await row.locator("th, td").all()
        return [" ".join(await cell.locator("> *").all_inner_texts()) for cell in cells]

    async def numbers(self, element_id: str = "run-numbers") -> dict[str, list[str]]:
        """Return the lines of each entry of a description list, by title."""
        entries = {}
        for entry in await self.page.locator(f"#{element_id} > div").all():
            title = await entry.locator("dt").inner_text()
            entries[title] = await entry.locator("dd > span").all_inner_texts()
        return entries


def with_overview(document: dict[str, Any]) -> Any:
    """Return a document with the overview of its run, unless a test has set one."""
    if "overview" in document or not (run := document.get("run")):
        return document
    return {**document, "overview": summarize_run(RunFacts(run["run"], run))}


@pytest_asyncio.fixture(loop_scope="module")
async def tab(page: Page, document: dict[str, Any]) -> AsyncIterator[Tab]:
    server = StatusServer(lambda: with_overview(document), lambda: ("ok", "ok"))
    address = await server.start("127.0.0.1", 0)
    if "peer-0" in (document.get("members") or ()):
        document["members"]["peer-0"]["status"] = address
    opened = Tab(page, document, server, address)
    page.on("console", lambda entry: opened.errors.append(f"{entry.type}: {entry.text}"))
    page.on("pageerror", lambda error: opened.errors.append(str(error)))
    page.on("request", lambda request: opened.requests.append(request.url))
    yield opened
    await page.close()
    await server.close()


async def test_cluster_section(tab: Tab) -> None:
    for table in tab.document["map"]["tables"].values():
        table["peers"] = [{"name": "peer-1", "slices": 3, "backups": 2}]
    await tab.open()
    await tab.expect_text("#name", "mnist-mlp")
    await tab.expect_text("#subtitle", "Run on cluster local, seen from peer-0")
    await tab.expect_text("#leader", "leader: peer-1")
    await expect(tab.page).to_have_title("60 % mnist-mlp")
    assert await tab.page.locator("#shards > div > *").all_inner_texts() == [
        "peer-0",
        "no slices",
        "peer-1",
        "6 primary, 4 backup · 774 KiB",
    ]
    assert await tab.rows("members") == [
        ["peer-0 this peer", "shard, worker", "PoCL, cpu-cascadelake", "127.0.0.1:7000"],
        ["peer-1 leader", "shard, worker", "NVIDIA H200", "127.0.0.1:7001"],
        ["peer-2", "candidate", "–", "127.0.0.1:7002"],
        ["peer-10", "worker", "numpy", "10.0.0.5:7010"],
    ]
    links = await tab.page.locator("#members a").all()
    assert [await link.get_attribute("href") for link in links] == [
        f"http://{tab.address}/",
        "http://127.0.0.1:41001/",
        "http://[::1]:41002/",
        "http://b.example:41010/",
    ]
    facts = await tab.numbers("peer")
    assert facts["Uptime"] == ["1 h 2 min"]
    assert facts["Coordinator"] == ["embedded, connected"]
    assert facts["Leader term"] == ["1 / 17"]
    assert await tab.rows("faults") == [["/local/1/members/x", "invalid member: not a JSON object"]]
    assert tab.errors == []


async def test_a_loop_of_unknown_length_shows_no_percentage(tab: Tab) -> None:
    tab.document["run"]["total_examples"] = 0
    await tab.open()
    await expect(tab.page).to_have_title("mnist-mlp")
    await tab.expect_text("#run-percent", "")


async def test_members_and_elections(tab: Tab) -> None:
    election = "peer-3 left the cluster (4 peers); peer-1 was elected leader"
    tab.document["events"] = [{"time": 1.0, "message": XSS_PAYLOAD}, {"message": election}]
    tab.document["members"]["peer-2"]["driver"] = True
    await tab.open()
    messages = tab.page.locator("#cluster-events li span:last-child")
    await expect(messages).to_have_text([election, XSS_PAYLOAD])
    await expect(messages.first).to_be_visible()
    assert (await tab.rows("members"))[2][:2] == ["peer-2", "driver"]
    assert tab.errors == []


async def test_cluster_that_serves_only_clients(tab: Tab) -> None:
    table = {"run": None, "size": 256, "elements": 512, "optimizer": "versioned", "updates": 7}
    tab.document["map"]["tables"] = {"w": {**table, "peers": [{"name": "a"}, {"name": "b"}]}}
    tab.document["members"] = {"a": {"roles": ["shard"]}, "b": {"roles": ["shard"]}}
    tab.document |= {"run": None, "health": {"state": "ok"}}
    await tab.open()
    await tab.expect_text("#health-note", "2 shards · 1 table")
    await expect(tab.page.locator("#run-note")).to_be_hidden()
    assert await tab.rows("client-tables") == [["w", "versioned", "a, b", "512", "1.0 KiB", "7"]]
    assert tab.errors == []


async def test_page_behind_a_tunnel_has_no_links_to_loopback_pages(tab: Tab) -> None:
    tab.document["members"]["peer-0"]["status"] = "127.0.0.1:1"
    await tab.open()
    await expect(tab.page.locator("#members a")).to_have_text(["peer-10"])


async def test_page_passes_its_token_on(tab: Tab) -> None:
    server = StatusServer(lambda: tab.document, lambda: ("ok", "ok"))
    address = await server.start("127.0.0.1", 0, tokens=lambda: ["abc"])
    tab.document["members"]["peer-0"]["status"] = address
    try:
        await tab.page.goto(f"http://{address}/?token=abc")
        await tab.expect_text("#connection", "live")
        link = tab.page.locator("#members a").first
        assert await link.get_attribute("href") == f"http://{address}/?token=abc"
        assert tab.errors == []
        await tab.page.route("**/events?*", lambda route: route.abort())
        await tab.page.reload()
        await tab.expect_text("#connection", "polling")
    finally:
        await server.close()


async def test_a_regression_shows_its_error_in_the_unit_of_the_label(tab: Tab) -> None:
    run = tab.document["run"]
    run["test_metrics"] = {"loss": 0.25}
    tab.document["overview"] = summarize_run(RunFacts("r", run, target_scale=5.0))
    await tab.open()
    await expect(tab.page.locator("#chart-error svg")).to_be_visible()
    assert float((await tab.numbers())["Test RMSE"][0]) == 2.5


async def test_run_section(tab: Tab) -> None:
    await tab.open()
    await tab.expect_text("#run-state", "training")
    await tab.expect_text("#run-note", "Epoch 4/5")
    await tab.expect_text("#run-percent", "60 %")
    numbers = await tab.numbers()
    assert numbers["Training time"] == ["9.4 s", "a few seconds left"]
    assert numbers["Throughput"] == ["19,227", "examples/s on average"]
    assert numbers["Steps"] == ["1,412", ""]
    assert numbers["Best validation"] == ["0.0899", "loss after epoch 2"]
    assert numbers["Consistency"] == ["SSP", "staleness 1.20, lead ≤ 4"]
    await tab.page.locator("#run-section summary").click()
    facts = await tab.numbers("run-facts")
    assert facts["Examples"] == ["180,736 of 300,000, 128 repeated"]
    assert facts["Pushes"] == ["1,412, 3 duplicate, 0 rejected"]
    assert await tab.rows("workers") == [
        ["peer-0", "training", "9,614", "90,368", "50 %", ""],
        ["peer-1", "straggling no progress for 10.1 s", "–", "90,112", "50 %", ""],
        ["peer-3", "left", "–", "0", "0 %", "–"],
        ["peer-10", "evicted no heartbeat for 7.1 s", "–", "256", "0 %", "–"],
    ]
    events = await tab.page.locator("#events li").all_inner_texts()
    assert [event.split("\n") for event in events] == [
        ["1:15", "peer-10 was evicted: no heartbeat for 7.1 s"],
        ["0:00", "training started"],
        ["0:00", "peer-0 joined"],
    ]
    assert await tab.rows("tables") == [
        [
            "mnist-mlp/model",
            "2.6 MiB",
            "1 of 2",
            "1,412",
            "9 of 17",
            "1,412",
            "3",
            "0",
            "0.13 / 3",
        ],
        ["other", "1.0 KiB", "2 of 2", "–", "0 of 1", "–", "–", "–", "–"],
    ]
    assert tab.errors == []


@pytest.mark.parametrize(("steps", "note"), [(None, "synchronous"), (3, "local steps, averaged")])
async def test_local_steps_are_not_called_synchronous(tab: Tab, steps: Any, note: str) -> None:
    tab.document["run"] |= {"consistency": "bsp", "local_steps": steps}
    await tab.open()
    assert (await tab.numbers())["Consistency"] == ["BSP", note]


async def test_charts_are_drawn_with_aria_labels(tab: Tab) -> None:
    await tab.open()
    labels = {
        "loss": "Loss by epoch. training: from 0.900 to 0.0521; validation: from 0.210 to 0.0913.",
        "accuracy": "Accuracy by epoch. training: from 71.0 % to 98.4 %; "
        "validation: from 93.0 % to 97.1 %.",
        "learning-rate": "Learning rate by epoch. latest: from 0.1 to 0.05.",
    }
    for figure, label in labels.items():
        await expect(tab.page.locator(f"#chart-{figure} svg")).to_have_attribute(
            "aria-label", label
        )
    lines = [await line.get_attribute("points") for line in await tab.lines()]
    assert [len(str(line).split()) for line in lines] == [6, 3, 6, 3, 6]
    curves = tab.document["run"]["curves"]
    curves["training"]["metrics"]["loss"][2] = None  # a non-finite value
    await expect(tab.page.locator("#chart-loss polyline")).to_have_count(3)
    run = tab.document["run"]
    for part in (*curves.values(), run, run["validation"]["last"]):  # another task's metric
        part["metrics"]["perplexity"] = part["metrics"].pop("accuracy")
    await tab.expect_text("#chart-perplexity h2", "Perplexity")
    await expect(tab.page.locator("#chart-accuracy")).to_be_hidden()
    assert tab.errors == []


async def test_waiting_run_shows_the_reason(tab: Tab) -> None:
    waiting = summarize_run(RunFacts("next", waits_for="2 workers, has 1"))
    tab.document |= {"run": None, "overview": waiting}
    await tab.open()
    await tab.expect_text("#run-state", "waiting")
    await tab.expect_text("#run-note", "Waiting for 2 workers, has 1")
    await expect(tab.page.locator("#run-numbers")).to_be_hidden()
    assert tab.errors == []


async def test_last_run_is_shown_until_the_next(tab: Tab) -> None:
    run = tab.document["run"]
    finished = {"phase": "finished", "status": "done", "examples": 300000, "epochs": 5}
    last = {**run, **finished, "metrics": {"loss": 0.0617, "accuracy": 0.98}}
    tab.document["overview"] = summarize_run(RunFacts("r", last, ending=Ending("done", 1000.0)))
    tab.document |= {"run": None, "last_run": last, "time": 4723.0}  # the browser's clock differs
    await tab.open()
    await tab.expect_text("#subtitle", "Last run on cluster local, seen from peer-0")
    await tab.expect_text("#run-state", "done")
    ended = r"^Ended after 5 epochs and 9 s of training\. That was at [\d:]+, 1 h 2 min ago\.$"
    await tab.expect_text("#run-note", re.compile(ended))
    assert len(await tab.lines()) == 5
    labels = await tab.page.locator("#chart-loss figcaption b").first.inner_text()
    assert labels == "0.0617", "the last epoch's loss, as in the terminal"
    unknown = summarize_run(RunFacts("r", ending=Ending("ended", 4720.0)))
    tab.document |= {"last_run": None, "overview": unknown}
    await tab.expect_text("#run-note", re.compile(r"^Has ended\. That was at [\d:]+, 3.0 s ago\.$"))
    tab.document["overview"] = summarize_run(RunFacts("next"))
    await tab.expect_text("#name", "next")
    assert tab.errors == []


async def test_finished_run_shows_no_error_when_the_server_exits(tab: Tab) -> None:
    await tab.open()
    facts = RunFacts("r", tab.document["run"], ending=Ending("done", 1000.0))
    tab.document |= describe_ending("local", facts)
    await tab.server.close()  # the last event carries the final status
    await tab.expect_text("#connection", re.compile(r"^final, as of \d\d:\d\d:\d\d$"))
    await tab.expect_text("#run-state", "done")
    await expect(tab.page.locator("#banner")).to_be_hidden()
    await expect(tab.page.locator("main")).to_have_css("opacity", "1")


async def test_page_updates_live(tab: Tab) -> None:
    await tab.open()
    run = tab.document["run"]
    run |= {
        "phase": "evaluate",
        "examples": 300000,
        "test_metrics": {"loss": 0.07, "accuracy": 0.9791},
    }
    del run["workers"]["peer-1"]
    run["stragglers"] = run["evicted"] = {}
    await tab.expect_text("#run-state", "testing")
    assert (await tab.numbers())["Test accuracy"] == ["97.9 %", "loss 0.0700"]
    assert len(await tab.rows("workers")) == 1
    run |= {"phase": "finished", "status": "failed", "error": "training diverged at step 7"}
    await tab.expect_text("#run-state", "failed")
    await tab.expect_text("#run-error", "training diverged at step 7")
    tab.document["run"] = None
    await tab.expect_text("#run-note", "No run is in progress.")
    await expect(tab.page.locator("#run-numbers")).to_be_hidden()
    assert tab.errors == []


async def test_unreachable_loopback_page_has_no_link(tab: Tab) -> None:
    members = tab.document["members"]
    members["peer-10"]["status"] = "127.0.0.1:41010"
    tab.document["peer"]["address"] = members["peer-0"]["address"] = "a:7000"
    members["peer-2"]["address"] = "a:7002"
    await tab.open()
    links = await tab.page.locator("#members a").all()
    assert [await link.text_content() for link in links] == ["peer-0", "peer-2"]


@pytest.mark.parametrize("part", ["members", "shards", "workers"])
async def test_focus_stays_on_its_peer_when_the_members_change(tab: Tab, part: str) -> None:
    await tab.open()
    await tab.page.locator(f"#{part} a").nth(1).focus()
    for peers in tab.document["members"], tab.document["run"]["workers"]:
        peers["a"] = peers["b"] = peers.pop("peer-0")
    await expect(tab.page.locator(f"#{part} a").first).to_have_text("a")
    assert await tab.page.evaluate("document.activeElement.textContent") == "peer-1"


def with_payload(value: Any) -> Any:
    """Replace every string with an XSS payload, and prefix name keys with it."""
    if isinstance(value, dict):
        return {
            f"{XSS_PAYLOAD}{key}" if key.startswith(("peer-", "mnist")) else key: with_payload(
                inner
            )
            for key, inner in value.items()
        }
    if isinstance(value, list):
        return [with_payload(inner) for inner in value]
    return XSS_PAYLOAD if isinstance(value, str) else value


async def test_time_is_a_stacked_bar_per_worker(tab: Tab) -> None:
    await tab.open()
    await tab.expect_text("#time", "60 % compute 15 % network 25 % waiting")
    bar = tab.page.locator("#workers .bar").first
    await expect(bar).to_have_accessible_name("30 % compute, 20 % network, 50 % waiting")
    segments = bar.locator("span")
    widths = await segments.evaluate_all("all => all.map((one) => one.offsetWidth)")
    assert [width / sum(widths) for width in widths] == pytest.approx([0.3, 0.2, 0.5], abs=0.01)
    assert tab.errors == []
    tab.document["run"] = None
    await expect(tab.page.locator("#workers-section")).to_be_hidden()


async def test_speed_is_explained_and_spares_are_listed(tab: Tab) -> None:
    run = tab.document["run"]
    spare = {"reason": "its link is slow", "retry_seconds": None}
    run["spares"] = {"peer-1": spare, "restarting": spare}
    run["speed"] = {
        "message": "a step takes 1 s",
        "hosts": [{"name": "peer-0", "speedup": 1.8}],
        "advice": {"message": XSS_PAYLOAD},
    }
    await tab.open()
    await tab.expect_text("#speed-limit", "A step takes 1 s.")
    await tab.expect_text("#speed-advice", f"{XSS_PAYLOAD}.")
    assert await tab.rows("speed-hosts") == [["peer-0", "+80 %"]]
    assert [row[1] for row in await tab.rows("workers")][1::3] == ["spare its link is slow"] * 2
    run["speed"] = None
    await expect(tab.page.locator("#speed-section")).to_be_hidden()


async def test_html_in_values_is_escaped(tab: Tab) -> None:
    hostile = with_payload(with_overview(tab.document))
    hostile["members"]["j"] = {"status": "javascript:alert(1)//:80", "address": "x"}
    hostile["members"]["k"] = {"status": "127.0.0.1:80@evil.example:80", "roles": "worker"}
    hostile["members"]["__proto__"] = {"status": "10.0.0.5:1"}
    hostile["overview"] |= {"state": "constructor", "error": XSS_PAYLOAD}
    tab.document.clear()
    tab.document.update(hostile)
    await tab.open()
    await tab.expect_text("#subtitle", f"Run on cluster {XSS_PAYLOAD}, seen from {XSS_PAYLOAD}")
    await tab.expect_text("#run-state", "constructor")
    await tab.expect_text("#run-error", XSS_PAYLOAD)
    assert (await tab.rows("workers"))[2][:2] == [XSS_PAYLOAD, f"{XSS_PAYLOAD} {XSS_PAYLOAD}"]
    assert (await tab.rows("tables"))[0][0] == f"{XSS_PAYLOAD}mnist-mlp/model"
    links = await tab.page.locator("main a").all()
    assert [await link.get_attribute("href") for link in links] == ["http://10.0.0.5:1/"]
    assert await tab.page.locator("script").count() == 1
    assert await tab.page.evaluate("window.owned") is None
    assert tab.errors == []


@pytest.mark.parametrize(
    "document",
    [
        {"version": 4},
        {
            "version": 4,
            "cluster": None,
            "peer": None,
            "coordinator": None,
            "members": None,
            "map": None,
            "run": None,
        },
        {
            "version": 4,
            "peer": {"roles": None},
            "coordinator": {"leader": None, "term": None},
            "members": {"a": None, "b": {}},
            "map": {"tables": {"t": None}},
            "run": {"run": "r", "phase": None, "workers": None, "evicted": None},
            "overview": {"name": "r", "workers": [None], "notices": [None]},
        },
    ],
)
async def test_incomplete_document_is_rendered(tab: Tab) -> None:
    await tab.open()
    await expect(tab.page.locator("main")).to_be_visible()
    text = await tab.page.locator("body").inner_text()
    assert not re.search(r"undefined|null|NaN|Infinity|\[object", text)
    assert ("no leader" in text) == bool(tab.document.get("members"))
    assert "Invalid" not in text
    assert tab.errors == []


async def test_offline_peer_shows_a_banner_until_it_returns(tab: Tab) -> None:
    await tab.open()
    await tab.server.close()
    await tab.expect_text(
        "#banner",
        re.compile(
            r"^This peer stopped responding at \d\d:\d\d:\d\d\. Showing the last known values\.$"
        ),
    )
    await tab.expect_text("#connection", "offline")
    await tab.expect_text("#run-percent", "60 %")
    restarted = StatusServer(lambda: with_overview(tab.document), lambda: ("ok", "ok"))
    host, port = tab.address.split(":")
    await restarted.start(host, int(port))
    try:
        await tab.expect_text("#connection", re.compile("live|polling"))
        await expect(tab.page.locator("#banner")).to_be_hidden()
    finally:
        await restarted.close()


async def test_page_polls_without_events(tab: Tab) -> None:
    await tab.page.route("**/events", lambda route: route.abort())
    await tab.open("polling")
    tab.document["cluster"] = "changed"
    await tab.expect_text("#subtitle", CHANGED)


async def test_page_resubscribes_after_a_disconnect(tab: Tab) -> None:
    await tab.open()
    async with aiohttp.ClientSession(
        f"http://{tab.address}", connector=aiohttp.TCPConnector(limit=0)
    ) as client:
        others = [await client.get("/events") for _ in range(MAX_CONNECTIONS)]
        tab.document["cluster"] = "changed"
        await tab.expect_text("#subtitle", CHANGED)
        await tab.expect_text("#connection", "live")
        for other in others:
            other.close()


async def test_version_mismatch_prompts_a_reload(tab: Tab) -> None:
    await tab.open()
    tab.document["version"] = 5
    await tab.expect_text(
        "#banner", "This peer now sends version 5 of the status document: reload the page."
    )


async def test_no_third_party_requests(tab: Tab) -> None:
    await tab.open()
    assert len(tab.requests) >= 6
    assert all(url.startswith(f"http://{tab.address}/") for url in tab.requests)


@pytest.mark.parametrize(
    ("width", "scheme"),
    [
        (320, "light"),
        (1400, "dark"),
        pytest.param(320, "dark", marks=pytest.mark.long),
        pytest.param(390, "dark", marks=pytest.mark.long),
        pytest.param(768, "dark", marks=pytest.mark.long),
        pytest.param(1400, "light", marks=pytest.mark.long),
    ],
)
async def test_layout_fits_the_viewport(tab: Tab, width: int, scheme: Any) -> None:
    await tab.page.set_viewport_size({"width": width, "height": 800})
    await tab.page.emulate_media(color_scheme=scheme)
    await tab.open()
    scroll_width = await tab.page.evaluate("document.documentElement.scrollWidth")
    assert scroll_width <= width
    background = await tab.page.evaluate("getComputedStyle(document.body).backgroundColor")
    levels = [int(level) for level in re.findall(r"\d+", background)]
    assert (sum(levels) / 3 > 127) == (scheme == "light")


def grow(document: dict[str, Any], count: int) -> None:
    """Give a document ``count`` peers that are all shards and workers, and a loss that ends small."""
    names = [f"peer-{index}" for index in range(count)]
    run = document["run"]
    document["members"] = dict.fromkeys(names, document["members"]["peer-0"])
    document["health"] = {"state": "ok", "checkpoints": {run["run"]: {"age": 9.0, "saved": True}}}
    held = [{"name": name, "slices": 16 // count, "backups": 16 // count} for name in names]
    table = document["map"]["tables"]["mnist-mlp/model"] | {"slices": 16, "peers": held}
    document["map"]["tables"] = {"mnist-mlp/model": table}
    run["workers"] = dict.fromkeys(names, run["workers"]["peer-0"])
    run["time_breakdown"]["workers"] = dict.fromkeys(names, run["time_breakdown"]["total"])
    run["stragglers"] = run["evicted"] = {}
    run["curves"]["training"]["metrics"]["loss"] = [2.3, 0.05, 0.0075, 0.002, 0.001, 0.0004]


@pytest.mark.parametrize("count", [2, 16])
async def test_first_screen_has_the_loss_the_leader_the_shards_and_the_workers(
    tab: Tab, count: int
) -> None:
    grow(tab.document, count)
    await tab.open()
    page = tab.page
    rows = page.locator("#workers tbody tr")
    shards = page.locator("#shards > div")
    await expect(rows).to_have_text([re.compile(r"^peer-\d+training9,614")] * count)
    await expect(shards).to_contain_text([f"{16 // count} primary, {16 // count} backup"] * count)
    # The notice of a lost worker is there too, and must push nothing off the screen.
    for part in (
        *map(page.locator, ("#problems", "#chart-loss svg", "#leader")),
        rows.last,
        shards.last,
    ):
        await expect(part).to_be_in_viewport(ratio=1)
    assert (
        float(await rows.last.evaluate("row => parseFloat(getComputedStyle(row).fontSize)")) >= 14
    )
    await page.locator("#cluster summary").click()
    text = await page.locator("body").inner_text()
    assert (text.count("mnist-mlp"), len(re.findall("(?i)epoch 4", text))) == (1, 1)
    points = str(await page.locator("#chart-loss polyline").first.get_attribute("points")).split()
    heights = [float(point.split(",")[1]) for point in points]
    assert heights[-1] - heights[2] > 40, "the fall from 0.0075 to 0.0004, in pixels"


FAULTS = """() => [...document.querySelectorAll(".scroll, th, td, dt, dd")].flatMap((element) => {
  if (element.matches(".scroll")) {
    const { scrollWidth, clientWidth, scrollHeight, clientHeight } = element;
    const hides = scrollWidth > clientWidth || scrollHeight > clientHeight;
    return hides ? [`${element.firstChild.id} scrolls`] : [];
  }
  const node = document.createTreeWalker(element, NodeFilter.SHOW_TEXT).nextNode();
  return [...(node?.data ?? "").matchAll(/\\w+/g)].flatMap(({ 0: word, index }) => {
    const range = new Range();
    range.setStart(node, index);
    range.setEnd(node, index + word.length);
    return range.getClientRects().length > 1 ? [`${word} is broken`] : [];
  });
})"""


@pytest.mark.parametrize("width", [390, 768])
async def test_narrow_page_hides_no_row_and_breaks_no_word(tab: Tab, width: int) -> None:
    tab.document["members"]["peer-0"]["device"] = "pthread-AMD EPYC, PoCL 3.0-rc2 for x86-64-v4"
    grow(tab.document, 16)
    await tab.page.set_viewport_size({"width": width, "height": 800})
    await tab.open()
    await expect(tab.page.locator("#tables")).to_be_visible()
    assert await tab.page.evaluate(FAULTS) == []
    assert await tab.page.evaluate("document.documentElement.scrollWidth") <= width


async def test_health_is_at_the_top(tab: Tab) -> None:
    problem = {"kind": "under_replicated", "message": XSS_PAYLOAD, "peers": ["peer-1"]}
    checkpoints = {"a": {"age": 75.0, "saved": True}, "b": {"age": 12.0, "saved": False}}
    tab.document["health"] = {
        "state": "degraded",
        "problems": [problem],
        "checkpoints": checkpoints,
    }
    tab.document["runs"] = [
        {"name": "a", "scheduler": "peer-1", "workers": ["peer-0", "peer-1"], "waits_for": None},
        {"name": "b", "scheduler": "peer-0", "workers": [], "waits_for": "a worker"},
    ]
    for listed in tab.document["runs"]:
        listed["overview"] = summarize_run(RunFacts("r", tab.document["run"], listed["waits_for"]))
    tab.document["queue"] = [{"name": "c", "waits_for": "memory"}]
    tab.document["map"]["tables"]["other"]["checkpoint_age"] = 30.0
    await tab.open()
    await tab.expect_text("header #health-state", "degraded")
    await tab.expect_text("main > :first-child li:first-child", f"Under-replicated{XSS_PAYLOAD}")
    await tab.expect_text(
        "#health-note", "2 shards · 3 workers · 2 tables · oldest table checkpoint 30 s ago (other)"
    )
    await expect(tab.page).to_have_title("degraded · 60 % mnist-mlp")
    assert await tab.rows("runs") == [
        ["a", "training epoch 4/5", "2", "1 min 15 s ago"],
        ["b", "waiting for a worker", "0", "none for 12 s"],
        ["c", "queued 1 of 1, waiting for memory", "–", "–"],
    ]
    tab.document.update(health={"state": "ok", "problems": []}, runs=[], queue=[])
    await tab.expect_text("#health-state", "healthy")
    await expect(tab.page.locator("#problems b")).to_have_text(["Workers"])
    await expect(tab.page.locator("#runs")).to_be_hidden()
    assert not tab.errors


async def test_sparse_tables(tab: Tab) -> None:
    await tab.open()
    await expect(tab.page.locator("#rows-section")).to_be_hidden()
    shards = {
        "peer-0": {"rows": 3000, "bytes": 3 << 20},
        "peer-1": {"rows": 1000, "bytes": 1 << 20},
    }
    users = {"dim": 16, "optimizer": "adam", "rows": 4000, "bytes": 4 << 20, "skew": 1.5}
    tables = tab.document["map"]["tables"]
    tables["mnist-mlp/model"]["rows"] = {"users": {**users, "shards": shards}}
    tables["other"] |= {"size": 0, "rows": {"rows": {"dim": 1, "optimizer": "ftrl", "rows": None}}}
    tab.document["shard_memory"] = {"peer-0": {"used": 15 << 29, "limit": 8 << 30}}
    await expect(tab.page.locator("#rows-section")).to_be_visible()
    await tab.page.locator("#rows-section summary").click()
    assert await tab.rows("sparse-tables") == [
        ["mnist-mlp/model: users", "adam", "16", "4,000", "4.0 MiB", "1.50"],
        ["other", "ftrl", "1", "–", "–", "–"],
    ]
    assert await tab.rows("shard-memory") == [["peer-0", "7.5 GiB", "8.0 GiB", "93.8 %"]]
    assert await tab.rows("rows-by-shard") == [
        ["mnist-mlp/model: users", "peer-0", "3,000", "3.0 MiB"],
        ["mnist-mlp/model: users", "peer-1", "1,000", "1.0 MiB"],
    ]
    assert [row[1] for row in await tab.rows("tables")] == ["6.6 MiB", "–"]
    assert tab.errors == []


async def test_metrics_without_a_curve_are_listed(tab: Tab) -> None:
    await tab.open()
    await expect(tab.page.locator("#metrics-section")).to_be_hidden()
    tab.document["run"]["metrics"] |= {"<b>top@1": 0.25, "准确率": 0.5}
    await tab.page.locator("#metrics-section summary").click()
    await expect(tab.page.locator("#metrics tbody th")).to_have_text(["<b>top@1", "准确率"])
    await expect(tab.page.locator("#metrics tbody td").first).to_have_text("0.250")
