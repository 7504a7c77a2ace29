"""The bounded queue between a run and its callbacks."""

from typing import Any

from paramserver.monitor.events.mailbox import Mailbox
from paramserver.training.events import EventStream
from paramserver.training.result import Result
from tests.harness.run_states import epoch_end, state


def test_slow_reader_gets_a_gap_the_latest_progress_and_the_end() -> None:
    mailbox = Mailbox(limit=2)
    result = Result("run", "recipe")
    stream = EventStream(mailbox)
    for epochs in range(1, 6):
        stream(state(*map(epoch_end, range(1, epochs + 1)), epochs=epochs))
    stream.end(result)
    mailbox.close()
    events: list[Any] = list(iter(mailbox.get, None))
    assert [event["kind"] for event in events] == ["epoch", "epoch", "gap", "progress", "end"]
    assert (events[1]["epoch"], events[2]["missed"], events[3]["run"]["epochs"]) == (2, 3, 5)
    events[4]["result"].status = "changed"
    assert result.status == "failed"
