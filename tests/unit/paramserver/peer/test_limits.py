"""Raising the file descriptor limit."""

import resource

from paramserver.peer.limits import MIN_OPEN_FILES, raise_open_file_limit


def test_the_limit_is_raised_and_never_lowered() -> None:
    before = soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(200, soft), hard))
        raise_open_file_limit()
        raised = resource.getrlimit(resource.RLIMIT_NOFILE)
        assert raised == (min(MIN_OPEN_FILES, hard) if hard >= 0 else MIN_OPEN_FILES, hard)
        if soft > MIN_OPEN_FILES:
            resource.setrlimit(resource.RLIMIT_NOFILE, before)
            raise_open_file_limit()
            assert resource.getrlimit(resource.RLIMIT_NOFILE) == before
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)
