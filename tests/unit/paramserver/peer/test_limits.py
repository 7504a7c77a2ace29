"""Raising the file descriptor limit."""

import resource

import pytest

from paramserver.errors import NotReady
from paramserver.peer.limits import AMPLE_OPEN_FILES, raise_open_file_limit


def test_the_limit_is_raised_and_never_lowered() -> None:
    before = soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(200, soft), hard))
        raise_open_file_limit()
        raised = resource.getrlimit(resource.RLIMIT_NOFILE)
        assert raised == (min(AMPLE_OPEN_FILES, hard) if hard >= 0 else AMPLE_OPEN_FILES, hard)
        if soft > AMPLE_OPEN_FILES:
            resource.setrlimit(resource.RLIMIT_NOFILE, before)
            raise_open_file_limit()
            assert resource.getrlimit(resource.RLIMIT_NOFILE) == before
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)


def test_more_peers_need_a_higher_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (128, 128))
    raise_open_file_limit(3)
    with pytest.raises(NotReady, match="limit of open files is 128"):
        raise_open_file_limit(8)
