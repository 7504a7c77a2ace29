"""Finds or creates the process's Spark application."""

from __future__ import annotations

import os
import socket
import sys
import threading
import warnings
from concurrent.futures import wait
from pathlib import Path
from typing import Any, ClassVar
from urllib.parse import urlsplit

from paramserver.base import (
    call_in_daemon_thread,
    describe_failure,
    echo,
    private_opener,
    translate_spark_errors,
)
from paramserver.config import SparkConfig
from paramserver.errors import NotReady, UserError
from paramserver.launch.children import read_tail
from paramserver.launch.managers.local import LOOPBACK

LOG_FILE = "spark.log"
CONNECT_TIMEOUT = 10.0
NOTICE_INTERVAL = 30.0
"""Seconds between notices while the application starts."""
_creating = threading.Lock()


def check_running(context: Any) -> None:
    """Raise `NotReady` if a `SparkContext` has stopped; py4j would log a traceback."""
    jvm = getattr(context._gateway, "proc", None)
    if context._jsc is None or (jvm and jvm.poll() is not None) or context._jsc.sc().isStopped():
        raise NotReady("the Spark application has stopped")


def open_context(config: SparkConfig, directory: Path, timeout: float) -> Any:
    """Return the active `SparkContext`, or create one that lives until this process exits.

    Args:
        config: The settings of a new application.
        directory: Where a new JVM writes its log.
        timeout: Seconds to wait for a new application, which may be in a queue.

    Raises:
        NotReady: The application could not be started.
        UserError: The active session is a Spark Connect session, or contradicts ``config``.
    """
    from pyspark import SparkContext
    from pyspark.sql import is_remote

    if is_remote():
        raise UserError(
            "Spark Connect cannot run peers: use spark-submit or a classic session, or another "
            "cluster manager"
        )
    wanted = {
        key: str(value).lower() if isinstance(value, bool) else str(value)
        for key, value in config.conf.items()
    } | ({"spark.master": config.master} if config.master is not None else {})
    with _creating:
        if (context := SparkContext._active_spark_context) is None:
            _check_master(wanted.get("spark.master", ""))
            return _create_in_thread(wanted, directory / LOG_FILE, timeout)
    with translate_spark_errors("the Spark session does not respond"):
        check_running(context)
        actual = dict(context.getConf().getAll())
    if different := [key for key, value in wanted.items() if actual.get(key) != value]:
        raise UserError(
            f"the active Spark session has another {different[0]} than launch.spark: set it when "
            "the session is created, or remove it from launch.spark"
        )
    return context


def _check_master(master: str) -> None:
    """Fail fast if no standalone master listens; Spark would retry for a minute."""
    if not master.startswith("spark://"):
        return
    for address in master.removeprefix("spark://").split(","):
        try:
            parts = urlsplit(f"//{address}")
            if not (parts.hostname and parts.port):
                raise ValueError
            socket.create_connection((parts.hostname, parts.port), CONNECT_TIMEOUT).close()
            return
        except ValueError:
            raise UserError(f"launch.spark.master: {master} is not spark://HOST:PORT") from None
        except OSError as error:
            reason = error.strerror or error
    raise NotReady(
        f"cannot reach the Spark master {master} ({reason}): start it, or correct "
        "launch.spark.master"
    )


def _create_in_thread(settings: dict[str, str], log: Path, timeout: float) -> Any:
    """Create a `SparkContext` on another thread, and wait at most ``timeout`` seconds for it.

    The thread makes the timeout possible. It also keeps PySpark from replacing the handler of SIGINT,
    which PySpark does on the main thread.
    """
    echo(f"starting a Spark application; its log is {log}")
    created = call_in_daemon_thread("start Spark", _create, settings, log)
    waited = 0.0
    while waited < timeout:
        step = min(NOTICE_INTERVAL, timeout - waited)
        if wait([created], step).done:
            return created.result()
        waited += step
        echo(f"waiting for Spark to start the application, for {waited:.0f} s so far")
    raise NotReady(f"Spark did not start in {timeout:.0f} s (launch.queue_timeout): see {log}")


@translate_spark_errors("cannot start Spark")
def _create(settings: dict[str, str], log: Path) -> Any:
    from pyspark import SparkConf, SparkContext
    from pyspark.errors import PySparkRuntimeError
    from pyspark.java_gateway import launch_gateway

    warnings.filterwarnings("ignore", "PySpark does not yet fully support pandas")  # we use none
    if SparkContext._gateway is None:
        conf = SparkConf().setAll(settings.items())
        with open(log, "ab", opener=private_opener) as output:
            # In its own session, the terminal's signals reach neither the JVM nor its children.
            # It exits when this process closes its stdin.
            options = {"stdout": output, "stderr": output, "start_new_session": True}
            try:
                SparkContext._ensure_initialized(gateway=launch_gateway(conf, options))
            except PySparkRuntimeError:
                raise NotReady(
                    f"cannot start Spark ({describe_failure(read_tail(log))}): it needs Java 17 or "
                    f"newer and valid settings in launch.spark; see {log}"
                ) from None
    conf = SparkConf().setAll(settings.items())  # now with the defaults that the JVM has read
    conf.setIfMissing("spark.master", "local[*]").setIfMissing("spark.app.name", "paramserver")
    if conf.get("spark.app.name") == "pyspark-shell":
        conf.setAppName("paramserver")
    local = conf.get("spark.master").startswith("local")
    if local:
        conf.setIfMissing("spark.driver.host", LOOPBACK).setIfMissing("spark.ui.enabled", "false")
    context = SparkContext(conf=conf.set("spark.ui.showConsoleProgress", "false"))
    # Only spark-submit applies this property. The default, python3, may be another environment.
    python = os.environ.get("PYSPARK_PYTHON", sys.executable if local else context.pythonExec)
    context.pythonExec = conf.get("spark.pyspark.python", python)
    return context


class InterruptShield:
    """Keeps the JVM of ``spark-submit`` alive at Ctrl-C, so that the run can be saved.

    That JVM is this process's parent, and receives the terminal's SIGINT too. This class is a context
    manager. Several launchers may be inside it at once, and the last to leave restores the handler.
    """

    _lock: ClassVar = threading.Lock()
    _users: ClassVar[int] = 0
    _handler: ClassVar[Any] = None

    def __init__(self, context: Any) -> None:
        self._context = context

    def __enter__(self) -> None:
        with self._lock:
            if not self._users:
                ignore = self._context._jvm.sun.misc.SignalHandler.SIG_IGN
                InterruptShield._handler = self._install(ignore)
            InterruptShield._users += 1

    def __exit__(self, *_: object) -> None:
        with self._lock:
            InterruptShield._users -= 1
            if not self._users:
                self._install(InterruptShield._handler)

    def _install(self, handler: Any) -> Any:
        signal = self._context._jvm.sun.misc.Signal
        return signal.handle(signal("INT"), handler)
