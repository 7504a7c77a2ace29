"""The status page in a real browser."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from typing import Any

import aiohttp
import pytest
import pytest_asyncio
from playwright.async_api import Browser, Locator, Page, expect

from paramserver.status.server import MAX_CONNECTIONS, StatusServer

pytestmark = pytest.mark.asyncio(loop_scope="module")

CHANGED = "Run on cluster changed, seen from peer-0"
HOSTILE = '<script>window.owned = 1</script><img src=x onerror="window.owned = 1">"&amp;'


@dataclass
class Visit:
    """A page open at a server, and what the browser complained of."""

    page: Page
    document: dict[str, Any]
    server: StatusServer
    address: str
    complaints: list[str] = field(default_factory=list)
    asked: list[str] = field(default_factory=list)

    async def open(self, state: str = "live") -> None:
        await self.page.goto(f"http://{self.address}/")
        await self.shows("#link", state)

    async def shows(self, selector: str, text: str | re.Pattern[str]) -> None:
        await expect(self.page.locator(selector)).to_have_text(text, timeout=15_000)

    async def rows(self, table: str) -> list[list[str]]:
        """Return the texts of a table's cells, without its head."""
        rows = self.page.locator(f"#{table} tbody tr")
        return [await self._cells(row) for row in await rows.all()]

    async def lines(self) -> list[Locator]:
        """Return the curves that are drawn."""
        return await self.page.locator("polyline").all()

    async def _cells(self, row: Locator) -> list[str]:
        cells = await row.locator("th, td").all()
        return [" ".join(await cell.locator("> *").all_inner_texts()) for cell in cells]

    async def numbers(self, which: str = "run-numbers") -> dict[str, list[str]]:
        """Return the lines of each value by its title."""
        found = {}
        for entry in await self.page.locator(f"#{which} > div").all():
            title = await entry.locator("dt").inner_text()
            found[title] = await entry.locator("dd > span").all_inner_texts()
        return found


@pytest_asyncio.fixture(loop_scope="module")
async def visit(browser: Browser, document: dict[str, Any]) -> AsyncIterator[Visit]:
    server = StatusServer(lambda: document, lambda: ("ok", "ok"))
    address = await server.start("127.0.0.1", 0)
    context = await browser.new_context(viewport={"width": 1100, "height": 900})
    page = await context.new_page()
    made = Visit(page, document, server, address)
    page.on("console", lambda said: made.complaints.append(f"{said.type}: {said.text}"))
    page.on("pageerror", lambda error: made.complaints.append(str(error)))
    page.on("request", lambda request: made.asked.append(request.url))
    yield made
    await context.close()
    await server.close()


async def test_the_page_shows_the_cluster(visit: Visit) -> None:
    await visit.open()
    await visit.shows("#name", "mnist-mlp")
    await visit.shows("#place", "Run on cluster local, seen from peer-0")
    await visit.shows("#leader", "led by peer-1")
    await expect(visit.page).to_have_title("60 % mnist-mlp")
    assert await visit.rows("members") == [
        ["peer-0 this peer", "shard, worker", "PoCL, cpu-cascadelake", "127.0.0.1:7000"],
        ["peer-1 leader", "shard, worker", "NVIDIA H200", "127.0.0.1:7001"],
        ["peer-2", "spare", "–", "127.0.0.1:7002"],
        ["peer-10", "worker", "numpy", "10.0.0.5:7010"],
    ]
    links = await visit.page.locator("#members a").all()
    assert [await link.get_attribute("href") for link in links] == [
        "http://127.0.0.1:41000/",
        "http://127.0.0.1:41001/",
        "http://[::1]:41002/",
        "http://b.example:41010/",
    ]
    facts = await visit.numbers("this")
    assert facts["Up for"] == ["1 h 2 min"]
    assert facts["Coordinator"] == ["embedded, connected"]
    assert facts["Leader's term"] == ["1 / 17"]
    assert await visit.rows("faults") == [
        ["/local/1/members/x", "it is no member: it is no JSON object"]
    ]
    assert visit.complaints == []


async def test_the_page_shows_the_run(visit: Visit) -> None:
    await visit.open()
    await visit.shows("#run-phase", "training")
    await visit.shows("#run-note", "Epoch 4 of 5")
    await visit.shows("#run-percent", "60 %")
    numbers = await visit.numbers()
    assert numbers["Time in training"] == ["9.4 s", "a few seconds left"]
    assert numbers["Speed"] == ["19,227", "examples per second"]
    assert numbers["Steps"] == ["1,412", "by 2 workers"]
    assert numbers["Best validation"] == ["0.0899", "loss after epoch 2"]
    await visit.page.locator("#run-part summary").click()
    facts = await visit.numbers("run-facts")
    assert facts["Examples"] == ["180,736 of 300,000, 128 repeated"]
    assert facts["Staleness"] == ["0.13 steps in the mean, 3 at most"]
    assert facts["Pushes"] == ["1,412, 3 duplicate, 0 refused"]
    assert await visit.rows("workers") == [
        ["peer-0", "PoCL, cpu-cascadelake", "90,368", "9,614", "working"],
        [
            "peer-1",
            "NVIDIA H200",
            "90,112",
            "9,586",
            "straggling: it has brought no work for 10.1 s",
        ],
        ["peer-10", "–", "–", "–", "evicted: not heard of for 7.1 s"],
        ["peer-3", "–", "–", "–", "left"],
    ]
    events = await visit.page.locator("#events li").all_inner_texts()
    assert [event.split("\n") for event in events] == [
        ["1:15", "peer-10 was evicted: not heard of for 7.1 s"],
        ["0:00", "training started"],
        ["0:00", "peer-0 joined"],
    ]
    assert await visit.rows("tables") == [
        [
            "mnist-mlp/model",
            "2.6 MiB",
            "1 of 2",
            "9 of 17",
            "1,412",
            "12,708",
            "3",
            "0",
            "0.13 / 3",
        ],
        ["other", "1.0 KiB", "2 of 2", "0 of 1", "–", "–", "–", "–", "–"],
    ]
    assert visit.complaints == []


async def test_curves_are_drawn_and_told(visit: Visit) -> None:
    await visit.open()
    told = {
        "loss": "Loss by epoch. training: 0.900 at first, 0.0521 at last; "
        "validation: 0.210 at first, 0.0913 at last.",
        "accuracy": "Accuracy by epoch. training: 71.0 % at first, 98.4 % at last; "
        "validation: 93.0 % at first, 97.1 % at last.",
        "learning-rate": "Learning rate by epoch. now: 0.1 at first, 0.05 at last.",
    }
    for figure, words in told.items():
        await expect(visit.page.locator(f"#chart-{figure} svg")).to_have_attribute(
            "aria-label", words
        )
    lines = [await line.get_attribute("points") for line in await visit.lines()]
    assert [len(str(line).split()) for line in lines] == [6, 3, 6, 3, 6]
    curves = visit.document["run"]["curves"]
    curves["training"]["metrics"]["loss"][2] = None  # it was not finite
    await expect(visit.page.locator("#chart-loss polyline")).to_have_count(3)
    run = visit.document["run"]
    for part in (*curves.values(), run, run["validation"]["last"]):  # another task's metric
        part["metrics"]["perplexity"] = part["metrics"].pop("accuracy")
    await visit.shows("#chart-perplexity h2", "Perplexity")
    await expect(visit.page.locator("#chart-accuracy")).to_be_hidden()
    assert visit.complaints == []


async def test_the_page_says_what_a_run_waits_for(visit: Visit) -> None:
    visit.document["run"] = {"run": "next", "waits_for": "2 workers, has 1"}
    await visit.open()
    await visit.shows("#run-phase", "waiting")
    await visit.shows("#run-note", "Waiting for 2 workers, has 1.")
    await expect(visit.page.locator("#run")).to_be_hidden()
    assert visit.complaints == []


async def test_the_last_run_stays_until_the_next(visit: Visit) -> None:
    run = visit.document["run"]
    over = {"phase": "finished", "status": "done", "examples": 300000, "epochs": 5}
    last = {**run, **over, "ended": 1000.0, "metrics": {"loss": 0.0617, "accuracy": 0.98}}
    visit.document |= {"run": None, "last_run": last, "time": 4723.0}  # the browser's clock differs
    await visit.open()
    await visit.shows("#place", "Last run on cluster local, seen from peer-0")
    await visit.shows("#run-phase", "done")
    ended = "Ended after 5 epochs and 9.4 s of training. That was 1 h 2 min ago."
    await visit.shows("#run-note", ended)
    assert len(await visit.lines()) == 5
    told = await visit.page.locator("#chart-loss figcaption b").first.inner_text()
    assert told == "0.0617", "the last epoch's loss, as the terminal says it"
    visit.document["last_run"] = {"run": "mnist-mlp", "at": "peer-1"}
    await visit.shows("#run-note", "It has ended. Its scheduler was on peer-1. Look at it there")
    visit.document |= {"run": {"run": "next", "at": "peer-1"}, "last_run": None}
    await visit.shows("#name", "next")
    assert visit.complaints == []


async def test_a_page_whose_run_is_over_stays_calm_without_its_server(visit: Visit) -> None:
    await visit.open()
    visit.document["run"] |= {"phase": "finished", "status": "done"}
    await visit.server.close()  # the end comes with the last event
    await visit.shows("#link", re.compile(r"^final, as of \d\d:\d\d:\d\d$"))
    await visit.shows("#run-phase", "done")
    await expect(visit.page.locator("#banner")).to_be_hidden()
    await expect(visit.page.locator("main")).to_have_css("opacity", "1")


async def test_the_page_follows_the_peer(visit: Visit) -> None:
    await visit.open()
    run = visit.document["run"]
    run |= {
        "phase": "evaluate",
        "examples": 300000,
        "test_metrics": {"loss": 0.07, "accuracy": 0.9791},
    }
    del run["workers"]["peer-1"]
    run["stragglers"] = run["evicted"] = {}
    await visit.shows("#run-phase", "testing")
    assert (await visit.numbers())["Test accuracy"] == ["97.9 %", "loss 0.0700"]
    assert len(await visit.rows("workers")) == 1
    run |= {"phase": "finished", "status": "failed", "error": "training diverged at step 7"}
    await visit.shows("#run-phase", "failed")
    await visit.shows("#run-error", "training diverged at step 7")
    visit.document["run"] = None
    await visit.shows("#run-note", "No run is under way.")
    await expect(visit.page.locator("#run")).to_be_hidden()
    visit.document["run"] = {"run": "next", "at": "peer-1"}
    await visit.shows("#run-note", "Its scheduler is on peer-1. Look at it there")
    link = visit.page.locator("#run-note a")
    assert await link.get_attribute("href") == "http://127.0.0.1:41001/"
    assert visit.complaints == []


async def test_a_page_that_only_another_machine_can_open_has_no_link(visit: Visit) -> None:
    members = visit.document["members"]
    members["peer-10"]["status"] = "127.0.0.1:41010"
    visit.document["peer"]["address"] = members["peer-0"]["address"] = "a:7000"
    members["peer-2"]["address"] = "a:7002"
    visit.document["run"] = {"run": "next", "at": "peer-10"}
    await visit.open()
    await visit.shows("#run-note", "Its scheduler is on peer-10.")
    links = await visit.page.locator("main a").all()
    assert [await link.text_content() for link in links] == ["peer-0", "peer-2"]


async def test_an_unchanged_link_keeps_its_focus(visit: Visit) -> None:
    await visit.open()
    await visit.page.locator("#members a").nth(1).focus()
    visit.document["cluster"] = "changed"
    await visit.shows("#place", CHANGED)
    assert await visit.page.evaluate("document.activeElement.textContent") == "peer-1"


def poisoned(value: Any) -> Any:
    """Put hostile text in the place of every text and before every key that is a name."""
    if isinstance(value, dict):
        return {
            f"{HOSTILE}{key}" if key.startswith(("peer-", "mnist")) else key: poisoned(inner)
            for key, inner in value.items()
        }
    if isinstance(value, list):
        return [poisoned(inner) for inner in value]
    return HOSTILE if isinstance(value, str) else value


async def test_hostile_text_is_shown_as_text(visit: Visit) -> None:
    hostile = poisoned(visit.document)
    hostile["members"]["j"] = {"status": "javascript:alert(1)//:80", "address": "x"}
    hostile["members"]["k"] = {"status": "127.0.0.1:80@evil.example:80", "roles": "worker"}
    hostile["members"]["__proto__"] = {"status": "10.0.0.5:1"}
    hostile["run"]["phase"] = "constructor"
    hostile["run"] |= {"status": "running", "error": HOSTILE}
    visit.document.clear()
    visit.document.update(hostile)
    await visit.open()
    await visit.shows("#place", f"Run on cluster {HOSTILE}, seen from {HOSTILE}")
    await visit.shows("#run-phase", "constructor")
    await visit.shows("#run-error", HOSTILE)
    assert (await visit.rows("workers"))[2][0::4] == [f"{HOSTILE}peer-10", f"evicted: {HOSTILE}"]
    assert (await visit.rows("tables"))[0][0] == f"{HOSTILE}mnist-mlp/model"
    links = await visit.page.locator("main a").all()
    assert [await link.get_attribute("href") for link in links] == ["http://10.0.0.5:1/"]
    assert await visit.page.locator("script").count() == 1
    assert await visit.page.evaluate("window.owned") is None
    assert visit.complaints == []


@pytest.mark.parametrize(
    "document",
    [
        {"version": 2},
        {
            "version": 2,
            "cluster": None,
            "peer": None,
            "coordinator": None,
            "members": None,
            "map": None,
            "run": None,
        },
        {
            "version": 2,
            "peer": {"roles": None},
            "coordinator": {"leader": None, "term": None},
            "members": {"a": None, "b": {}},
            "map": {"tables": {"t": None}},
            "run": {"run": "r", "phase": None, "workers": None, "evicted": None},
        },
    ],
)
async def test_a_document_that_lacks_things_is_shown(visit: Visit) -> None:
    await visit.open()
    await expect(visit.page.locator("main")).to_be_visible()
    text = await visit.page.locator("body").inner_text()
    assert not re.search(r"undefined|null|NaN|Infinity|\[object", text)
    assert ("no leader now" in text) == ("members" in visit.document)
    assert "Faults" not in text
    assert visit.complaints == []


async def test_a_peer_that_is_gone_is_said_and_its_return_noticed(visit: Visit) -> None:
    await visit.open()
    await visit.server.close()
    await visit.shows(
        "#banner",
        re.compile(
            r"^This peer stopped answering at \d\d:\d\d:\d\d\. The values below are its last ones\.$"
        ),
    )
    await visit.shows("#link", "no answer")
    await visit.shows("#run-percent", "60 %")
    again = StatusServer(lambda: visit.document, lambda: ("ok", "ok"))
    host, port = visit.address.split(":")
    await again.start(host, int(port))
    try:
        await visit.shows("#link", re.compile("live|polling"))
        await expect(visit.page.locator("#banner")).to_be_hidden()
    finally:
        await again.close()


async def test_without_events_the_page_polls(visit: Visit) -> None:
    await visit.page.route("**/events", lambda route: route.abort())
    await visit.open("polling")
    visit.document["cluster"] = "changed"
    await visit.shows("#place", CHANGED)


async def test_a_page_whose_events_are_cut_asks_for_them_again(visit: Visit) -> None:
    await visit.open()
    async with aiohttp.ClientSession(
        f"http://{visit.address}", connector=aiohttp.TCPConnector(limit=0)
    ) as client:
        others = [await client.get("/events") for _ in range(MAX_CONNECTIONS)]
        visit.document["cluster"] = "changed"
        await visit.shows("#place", CHANGED)
        await visit.shows("#link", "live")
        for other in others:
            other.close()


async def test_another_version_asks_to_reload(visit: Visit) -> None:
    await visit.open()
    visit.document["version"] = 3
    await visit.shows(
        "#banner", "This peer now sends version 3 of the status document: reload the page."
    )


async def test_nothing_is_asked_of_others(visit: Visit) -> None:
    await visit.open()
    assert len(visit.asked) >= 6
    assert all(url.startswith(f"http://{visit.address}/") for url in visit.asked)


@pytest.mark.parametrize("width", [320, 390, 768, 1400])
@pytest.mark.parametrize("scheme", ["light", "dark"])
async def test_the_page_fits_the_screen(visit: Visit, width: int, scheme: Any) -> None:
    await visit.page.set_viewport_size({"width": width, "height": 800})
    await visit.page.emulate_media(color_scheme=scheme)
    await visit.open()
    wide = await visit.page.evaluate("document.documentElement.scrollWidth")
    assert wide <= width
    ground = await visit.page.evaluate("getComputedStyle(document.body).backgroundColor")
    levels = [int(level) for level in re.findall(r"\d+", ground)]
    assert (sum(levels) / 3 > 127) == (scheme == "light")
