"""The text output of `paramserver tables`, and its confirmation."""

from __future__ import annotations

import contextlib
import io
import sys
from collections.abc import AsyncIterator
from unittest import mock

import pytest

from paramserver.cli.options import ClusterOptions
from paramserver.cli.tables import tables
from paramserver.errors import UserError


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize(
    ("names", "stdin", "yes", "refusal"),
    [
        (["plain"], io.StringIO(), False, None),
        (["plain", "durable"], io.StringIO("y\n"), False, "of durable permanently: pass --yes"),
        (["plain", "durable"], io.StringIO(), True, None),
        (["plain", "durable"], Terminal("y\n"), False, None),
        (["plain", "durable"], Terminal("\n"), False, "nothing was deleted"),
        (["durable"], Terminal(), False, "nothing was deleted"),
    ],
)
def test_table_with_checkpoints_is_dropped_only_if_confirmed(
    names: list[str],
    stdin: io.StringIO,
    yes: bool,
    refusal: str | None,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    dropped: list[str] = []

    class Cluster:
        async def is_durable(self, name: str) -> bool:
            return name == "durable"

        async def drop_table(self, name: str) -> None:
            dropped.append(name)

    @contextlib.asynccontextmanager
    async def operator(*_: object) -> AsyncIterator[Cluster]:
        yield Cluster()

    monkeypatch.setattr("paramserver.cli.operate.connect_operator", operator)
    monkeypatch.setattr(sys, "stdin", stdin)
    monkeypatch.setattr(sys, "stderr", Terminal())
    with pytest.raises(UserError, match=refusal) if refusal else contextlib.nullcontext():
        tables(ClusterOptions(join="127.0.0.1:1"), ["drop", *names], yes=yes)
    assert dropped == ([] if refusal else names)


def test_listing_names_the_problems(capsys: pytest.CaptureFixture[str]) -> None:
    cluster = mock.AsyncMock()
    cluster.health.return_value.problems = [{"message": "table t: not restored"}]
    with (
        mock.patch("paramserver.cli.operate.connect_operator") as connect,
        mock.patch("paramserver.cli.tables.describe_tables", return_value={}),
    ):
        connect.return_value.__aenter__.return_value = cluster
        tables(ClusterOptions(join="127.0.0.1:1"))
    assert "problem: table t: not restored" in capsys.readouterr().err
