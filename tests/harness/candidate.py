"""An election candidate process: ``python -m tests.harness.candidate ADDRESS NAME LOG TIMEOUT``.

While it is the leader, it increments a counter in the cluster map. It logs one JSON line per
attempt with the monotonic start and end times, the term and the outcome (possibly "unknown").
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from typing import Any, TextIO

from paramserver.config.sections import ClusterConfig
from paramserver.coordination.coordinator import Coordinator
from paramserver.coordination.documents import ABSENT
from paramserver.coordination.member_info import MemberInfo
from paramserver.coordination.store.ensemble import open_zookeeper
from paramserver.errors import BadVersion, Fenced, OutcomeUnknown, StoreError

WRITE_INTERVAL = 0.02


async def run_candidate(address: str, name: str, log: TextIO, timeout: float) -> None:
    config = ClusterConfig(session_timeout=timeout, zookeeper={"address": address})
    store = await open_zookeeper(config, timeout=30.0)
    coordinator = Coordinator(store, cluster="chaos")
    info = MemberInfo(name=name, incarnation=1, address=f"{name}:1", roles=())
    async with asyncio.TaskGroup() as group:
        group.create_task(coordinator.run())
        await coordinator.members.register(info)
        while True:
            await increment_counter(coordinator, name, log)
            await asyncio.sleep(WRITE_INTERVAL)


async def increment_counter(coordinator: Coordinator, name: str, log: TextIO) -> None:
    began = time.monotonic()
    term = coordinator.election.term
    valid = coordinator.election.leads
    if term is None or not valid:
        return
    line: dict[str, Any] = {"name": name, "term": [term.generation, term.czxid], "began": began}
    try:
        found = await coordinator.records.map_document()
        n, version = (found.value["n"] + 1, found.version) if found is not None else (1, ABSENT)
        line["n"] = n
        await coordinator.records.put_map({"n": n, "by": name}, version)
        line["outcome"] = "written"
    except (Fenced, BadVersion) as error:
        line["outcome"] = type(error).__name__
    except OutcomeUnknown:
        line["outcome"] = "unknown"
    except StoreError:
        line["outcome"] = "unavailable"
    print(json.dumps({**line, "ended": time.monotonic()}), file=log, flush=True)


def main() -> None:
    address, name, path, timeout = sys.argv[1:]
    with open(path, "a", encoding="utf-8") as log:
        asyncio.run(run_candidate(address, name, log, float(timeout)))


if __name__ == "__main__":
    main()
