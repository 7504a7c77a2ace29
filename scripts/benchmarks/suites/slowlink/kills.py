"""What asynchronous training loses when workers are killed, and with them their optimizer state."""

from __future__ import annotations

from paramserver.errors import NotReady
from scripts.benchmarks.harness.results import describe
from scripts.benchmarks.suites.slowlink.network import equal_links
from scripts.benchmarks.suites.slowlink.runner import Runner, cost_row, final_loss
from scripts.benchmarks.suites.slowlink.settings import KILL_INTERVAL, KILL_TOLERANCE, KILLS

CASE = "kills"
ROLES = ("shard", "worker", "worker")


async def run(runner: Runner) -> None:
    """Compare the transformer's final validation loss with and without kills."""
    if not runner.selects(CASE):
        return
    links = equal_links(len(ROLES))
    calm = []
    killed = []
    for seed in runner.seeds:
        runner.reporter.show_progress(CASE, seed, len(runner.seeds))
        calm.append(await runner.train("charlm", KILLS, seed, links, ROLES))
        killed.append(await runner.train("charlm", KILLS, seed, links, ROLES, KILL_INTERVAL))
    if not all(record["kills"] for record in killed):
        raise NotReady(f"{CASE}: a run ended before its first kill: lower KILL_INTERVAL")
    repeated = [record["repeated_examples"] / record["examples"] for record in killed]
    runner.reporter.note(
        f"{CASE}: {describe([record['kills'] for record in killed], 'g')} per run, of two workers "
        f"in turn; {describe(repeated, '.0%')} of the examples count as repeated"
    )
    ours, other = ([final_loss(record) for record in records] for records in (killed, calm))
    runner.reporter.note(f"{CASE}: loss {describe(ours, '.3f')}, without {describe(other, '.3f')}")
    runner.reporter.add(cost_row(CASE, "nats", ours, "no kills", other, 1 / (1 + KILL_TOLERANCE)))
