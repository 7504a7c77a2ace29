"""The blocking client offers what the asynchronous one does, and passes every argument on."""

from __future__ import annotations

import inspect
from typing import Any
from unittest import mock

import numpy as np
import pytest

from paramserver.client.connect import Client, connect
from paramserver.client.sparse import SparseTableClient
from paramserver.client.sync import SyncClient, SyncSparseTable, SyncTable, connect_sync
from paramserver.client.table import TableClient

PAIRS = [(Client, SyncClient), (TableClient, SyncTable), (SparseTableClient, SyncSparseTable)]
ONLY_IN = {
    # For sparse handles, the workers of a run and solvers, all of which are asynchronous.
    TableClient: {
        "has_remote_replica",
        "initialize",
        "pull_into",
        "pull_rows",
        "push_checked",
        "push_microbatch_with_rows",
        "use_compression",
        "vectors",
    },
    # The asynchronous client is closed by its context manager, and has no thread to call into.
    SyncClient: {"call", "close"},
}


def public_names(cls: type) -> set[str]:
    return {name for name in dir(cls) if not name.startswith("_")} - ONLY_IN.get(cls, set())


METHODS = [
    pytest.param(original, blocking, name, id=f"{blocking.__name__}.{name}")
    for original, blocking in PAIRS
    for name in sorted(public_names(original))
    if callable(getattr(original, name))
]


def parameters(function: Any) -> list[inspect.Parameter]:
    return [*inspect.signature(function).parameters.values()]


@pytest.mark.parametrize(("original", "blocking"), PAIRS)
def test_both_have_the_same_public_names(original: type, blocking: type) -> None:
    assert public_names(original) == public_names(blocking)


def test_both_connect_with_the_same_arguments() -> None:
    assert parameters(connect) == parameters(connect_sync)


@pytest.mark.parametrize(("original", "blocking", "name"), METHODS)
def test_a_blocking_method_takes_and_passes_on_every_argument(
    original: type, blocking: type, name: str
) -> None:
    expected = parameters(getattr(original, name))
    assert parameters(getattr(blocking, name)) == expected
    handle = mock.Mock()
    inner = mock.Mock()
    handle.name = "t"
    handle._table = inner
    if blocking is SyncClient:
        handle._client = inner
    given = {one.name: np.array([index]) for index, one in enumerate(expected[1:])}
    getattr(blocking, name)(handle, **given)
    call = getattr(inner, name).call_args
    passed = inspect.signature(getattr(original, name)).bind(inner, *call.args, **call.kwargs)
    assert passed.arguments == {"self": inner, **given}
