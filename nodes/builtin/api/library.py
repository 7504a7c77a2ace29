"""The Python API for training and evaluation: `paramserver.train`, `Runner` and `evaluate`."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any, Self

import numpy.typing as npt

from nodes.builtin.api.arguments import RecipeArguments, keyword_flags, sort_sources, source_name
from nodes.builtin.api.notebook import reporting, result_as_html
from nodes.builtin.data.readers.in_memory import (
    InMemoryData,
)
from nodes.builtin.driver.session import TrainingSession
from nodes.builtin.inference.evaluation import LabeledData, evaluate_model
from nodes.builtin.inference.metrics_text import format_warnings
from nodes.builtin.inference.trained import TrainedModel, load
from nodes.builtin.models.config import ModelConfig
from nodes.builtin.recipe.config import Recipe
from nodes.run import (
    STOPPED_EARLY,
    Callback,
    SessionRun,
    check_no_counts,
    open_run,
    parse_path,
    record_outcome,
    reraise_signal,
    run_in_thread,
)
from paramserver.base import echo, pluralize
from paramserver.client import cluster_flags
from paramserver.errors import NotReady, UserError
from paramserver.monitor import ProgressMode, open_progress
from paramserver.training import Result, new_run_name


class TrainResult(Result):
    """The result of `paramserver.train`: the fields of `Result`, plus the trained model.

    ``history`` has one list per metric, with a value for each epoch:
    ``plt.plot(result.history["loss"])`` or ``pandas.DataFrame(result.history)``.
    """

    def __repr__(self) -> str:
        accuracy = f", accuracy {self.accuracy:.4f}" if self.accuracy is not None else ""
        r2 = self.metrics.get("r2")
        if r2 is not None:
            accuracy += f", R2 {r2:.4f}"
        if "hamming_loss" in self.metrics:
            accuracy += f", micro F1 {self.metrics['micro']['f1']:.4f}"
        baseline = self.metrics.get("baseline", {})
        if "accuracy" in baseline:
            accuracy += f" (baseline {baseline['accuracy']:.4f})"
        epochs = pluralize(self.epochs, "epoch")
        return f"<TrainResult {self.run}: {self.status} after {epochs}{accuracy}, {self.output}>"

    def _repr_html_(self) -> str:
        return result_as_html(self)

    @cached_property
    def model(self) -> TrainedModel:
        """The trained model, as `paramserver.load` returns it."""
        if self.output is None:
            raise NotReady(f"run {self.run} left no model")
        return load(self.output)


def train(
    recipe: str | Path | Mapping[str, object] | Recipe | InMemoryData | None = None,
    *,
    data: InMemoryData | None = None,
    model: ModelConfig | None = None,
    output: str | Path | None = None,
    join: str | None = None,
    zookeeper: str | None = None,
    secret_file: str | Path | None = None,
    callbacks: Iterable[Callback] = (),
    progress: bool = True,
    **overrides: Any,
) -> TrainResult:
    """Train a model on local peers, a cluster manager or a running cluster; block until the run ends.

    It is short for ``with Runner(...) as runner: return runner.train()``.

    Works in scripts, in notebooks and inside a running event loop. To keep a loop responsive, use
    ``await asyncio.to_thread(paramserver.train, ...)``. Ctrl-C or SIGTERM stops the run gracefully
    and a second signal stops it immediately; the signal is then re-raised.

    Args:
        recipe: A bundled recipe's name, a TOML file, a dict with the same keys, or a `Recipe`. Given
            a data file such as a CSV, or in-memory data, a recipe is generated.
        data: A pandas or Polars data frame or an Arrow table, with the column ``label``; or ``(x,
            y)`` or ``(x, y, x_test, y_test)``, with ``x`` a data frame or an array of shape
            [examples, ...]; or a `Dataset`. A Ray Dataset, a Spark DataFrame, or an iterator of Arrow
            batches or data frames is streamed to the run's directory, so it need not fit in memory.
            So is an iterable of ``(x, y)`` minibatches, such as a generator or a PyTorch
            DataLoader: it is read once, and the recipe decides the batch size and the order.
            Replaces the recipe's data.
        model: A `paramserver.Sequential` or `paramserver.Graph` that replaces the recipe's model.
        output: The run's directory, or a URL such as ``s3://bucket/run``; defaults to a new
            directory under ``runs/``.
        join: Train on the running cluster whose coordinator is at this ``host:port``.
        zookeeper: Train on the running cluster that is registered with this ZooKeeper ensemble.
        secret_file: The file with that cluster's secret.
        callbacks: Functions that are called with each event of the run, a dict with a "kind", on the
            calling thread. The run does not wait for them. A callback that returns True stops the run
            gracefully, with the status "stopped". An exception in a callback also stops the run, and is
            then re-raised.
        progress: Show progress on stderr, or below the cell in a notebook. Warnings are always shown.
        **overrides: Recipe keys, with ``__`` for the dot: ``train__learning_rate=0.1``, ``seed=1``.
            Keys of ``train`` need no prefix (``epochs=3``). ``label``, ``device``, ``on``, ``peers``,
            ``shards``, ``workers``, ``hosts``, ``cpus``, ``gpus`` and ``memory`` match the
            command-line options: ``on="ray", peers="2:8", memory="4G"``. ``sample_weight`` is a
            column's name, or an array with a weight for each row of ``x``.

    Returns:
        The metrics, the training history and the model.

    Raises:
        UserError: The recipe, the data or the output directory is invalid.
        NotReady: No usable device was found, or the output cannot be written.
        TryAgain: The final upload to a URL failed; the message says how to finish it.
        ParamserverError: The run failed, for example because training diverged.
        KeyboardInterrupt: Ctrl-C stopped the run; the message names its directory.

    Example:
        ```python
        result = paramserver.train("examples/pumps.csv", label="state", epochs=50)
        print(result.accuracy, result.history["loss"])
        ```
    """
    cluster: dict[str, Any] = {"join": join, "zookeeper": zookeeper, "secret_file": secret_file}
    reports: dict[str, Any] = {"output": output, "callbacks": callbacks, "progress": progress}
    with _TrainCall(recipe, data, model=model, **cluster, **reports, **overrides) as runner:
        return runner.train()


class Runner:
    """One run in three stages: `setup`, `train` and `shutdown`.

    The arguments are those of `train`; nothing is read or started before `setup`. As a context
    manager, it calls `setup` on entry and `shutdown` on exit.

    Attributes:
        result: The run's result. Its ``run`` is known from the start, and its ``output`` and
            ``settings`` after `setup`.

    Raises:
        UserError: An argument is unknown or has the wrong type.

    Example:
        ```python
        with paramserver.Runner("digits", loader, zookeeper="zk1:2181", epochs=5) as runner:
            result = runner.train()
        ```
    """

    _caller = "paramserver.Runner"
    _session = TrainingSession

    def __init__(
        self,
        recipe: str | Path | Mapping[str, object] | Recipe | InMemoryData | None = None,
        data: InMemoryData | None = None,
        *,
        model: ModelConfig | None = None,
        output: str | Path | None = None,
        join: str | None = None,
        zookeeper: str | None = None,
        secret_file: str | Path | None = None,
        callbacks: Iterable[Callback] = (),
        progress: bool = True,
        **overrides: Any,
    ) -> None:
        recipe, data = sort_sources(self._caller, recipe, data)
        cluster = cluster_flags(join, zookeeper, secret_file)
        flags = keyword_flags(self._caller, overrides, train.__kwdefaults__, cluster)
        self._given = RecipeArguments(self._caller, recipe, data, model, flags)
        self._callbacks = list(callbacks) if isinstance(callbacks, Iterable) else []
        if not isinstance(callbacks, Iterable) or not all(map(callable, self._callbacks)):
            raise UserError(f"{self._caller}: callbacks must be a list of functions")
        self._output = output
        self._join = join
        self._progress = progress
        name = source_name(recipe)
        self.result = TrainResult(run=new_run_name(name), recipe=name)
        self._used = self._shut_down = False
        self._ready: tuple[SessionRun, contextlib.ExitStack] | None = None
        self._running: SessionRun | None = None
        self._lock = threading.Lock()  # `train` and `shutdown` compete for `_ready`

    def __enter__(self) -> Self:
        self.setup()
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()

    def setup(self) -> None:
        """Read the data, check the recipe, lock the run's directory and create any local peers.

        A second call does nothing. After a failure, nothing is left to shut down. The calling thread
        must outlive the run, because the peers' processes are tied to it.

        Raises:
            UserError: The recipe, the data or the output directory is invalid.
            NotReady: No usable device was found, an extra is missing, or the output cannot be written.
        """
        if self._used:
            return
        self._used = True
        result = self.result
        with reporting(progress=self._progress), contextlib.ExitStack() as stack:
            stack.enter_context(record_outcome(result))
            target, _ = stack.enter_context(open_run(result, self._output))
            session = stack.enter_context(self._session(result, output=target, join=self._join))
            with self._given.open(session.directory, session.lock.track) as (recipe, schema):
                self._given.data = None  # the files replace it
                check_no_counts(self._given.flags, recipe, self._join)
                session.prepare(recipe, schema)
            shown = open_progress(ProgressMode.AUTO if self._progress else ProgressMode.NONE)
            self._ready = SessionRun(session, shown, self._callbacks), stack.pop_all()
        if self._shut_down:  # by another thread, meanwhile
            self.shutdown()

    def train(self) -> TrainResult:
        """Call `setup` if necessary, train until the run ends, and release the peers and the directory.

        Returns:
            The metrics, the training history and the model. If a callback or `shutdown` stopped the
            run, its status is "stopped".

        Raises:
            UserError: This runner has already trained, failed or been shut down. See `train` for the
                other errors.
        """
        self.setup()
        with self._lock:
            if self._ready is None:
                raise UserError(f"{self._caller}: a runner trains only once: create another one")
            run, stack = self._ready
            self._ready = None
            self._running = run
        result = self.result
        try:
            with reporting(progress=self._progress), stack:
                got = run_in_thread(run)
                for line in format_warnings(result.metrics):
                    echo(line)
        finally:
            self._running = None
        if got is not None:
            reraise_signal(got, f"run {result.run}", parse_path(str(result.output)))
        if not run.stopped_on_purpose:
            result.raise_if_stopped()
        return result

    def shutdown(self) -> None:
        """Release what `setup` acquired. It may be called repeatedly, and from any thread.

        While `train` is in progress, this only asks the run to stop gracefully; `train` then returns.
        A running cluster that the run joined stays up.
        """
        with self._lock:
            self._used = self._shut_down = True
            ready = self._ready
            self._ready = None
            running = self._running
        if running is not None:
            running.stop_on_purpose("Runner.shutdown")
        elif ready is not None:
            self.result.status = "stopped"
            self.result.error = STOPPED_EARLY
            with reporting(progress=self._progress):
                ready[1].close()


class _TrainCall(Runner):
    """The `Runner` that `paramserver.train` uses, so that error messages name that function."""

    _caller = "paramserver.train"


def evaluate(
    model: str | Path | TrainedModel,
    data: LabeledData | None = None,
    *,
    label: str | Sequence[str] | None = None,
    sample_weight: npt.ArrayLike | None = None,
    header: bool | None = None,
    sql: str | None = None,
    device: str = "auto",
) -> dict[str, object]:
    """Evaluate a trained model on labeled data.

    Values that are unlike those in training, and rows that are left out, are counted on stderr.

    Args:
        model: A model, or a path that `paramserver.load` accepts.
        data: A file or a data frame of labeled rows, or ``(x, y)``; defaults to the test split of
            its recipe.
        label: The label column of tabular data, or several; defaults to the recipe's.
        sample_weight: The weight of each row; defaults to the data's own sample weights, if it has any.
        header: Whether a CSV file has a header line; defaults to the recipe's setting.
        sql: A query that derives the model's columns from the tabular data. The query reads that data
            under the table name ``data``.
        device: "auto", "cpu", "gpu", a device index or name, or "numpy".

    Returns:
        The metrics that ``paramserver evaluate --json`` prints, such as "loss" and "accuracy".

    Raises:
        UserError: The model or the data is invalid.
        NotReady: No device matches ``device``.

    Example:
        ```python
        paramserver.evaluate(result.model, (x, y))["accuracy"]
        ```
    """
    trained = model if isinstance(model, TrainedModel) else load(model)
    with reporting(progress=True):
        return evaluate_model(
            trained,
            data,
            label=label,
            sample_weight=sample_weight,
            header=header,
            sql=sql,
            device=device,
            progress=False,
        )
