"""Translates the errors of PySpark and its JVM, with their stack traces, into single lines."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator

from paramserver.errors import NotReady, ParamserverError

MAX_QUOTED = 300
"""Maximum characters quoted from a message."""
_EXCEPTION = re.compile(r"^(?:: |Caused by: |Exception in .*?\" )?[\w.$]*(?:Error|Exception): (.+)")


def describe_failure(text: str) -> str:
    """Return the innermost message of a Java or Python stack trace, or else its last line."""
    lines = [line for line in text.splitlines() if line.strip()] or ["no reason was given"]
    causes = (_EXCEPTION.match(line) for line in reversed(lines))
    return next((cause[1] for cause in causes if cause), lines[-1]).strip()[:MAX_QUOTED]


@contextlib.contextmanager
def translate_spark_errors(what: str, kind: type[ParamserverError] = NotReady) -> Iterator[None]:
    """Turn any Spark error within this context into a one-line error of type ``kind``.

    The message starts with ``what``.
    """
    from py4j.protocol import Py4JError
    from pyspark.errors import PySparkException

    try:
        yield
    except (Py4JError, PySparkException, OSError) as error:
        raise kind(f"{what}: {describe_failure(str(error))}") from None
