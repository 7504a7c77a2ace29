"""The Python API for training and evaluation: `paramserver.train` and `paramserver.evaluate`."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping
from functools import cached_property
from pathlib import Path
from typing import Any, cast

from nodes.data.dataset import Dataset
from nodes.data.readers.arrays import (
    ARRAYS_FILE,
    FRAME_FILES,
    InMemoryData,
    is_frame,
    is_spark_frame,
    is_stream,
    write_arrays,
)
from nodes.data.schema import Schema
from nodes.driver.peers import count_flags
from nodes.driver.remote_run import open_run
from nodes.driver.resume import TOPOLOGY
from nodes.driver.session import TrainingSession, record_outcome
from nodes.driver.session_thread import reraise_signal, run_in_thread
from nodes.errors import DataError
from nodes.inference.trained import TrainedModel, load
from nodes.models.config import ModelConfig
from nodes.recipe.config import Recipe, TrainConfig
from nodes.recipe.loading import load_recipe, parse_path, recipe_name
from nodes.reports.evaluation import LabeledData, evaluate_model
from nodes.reports.metrics_text import format_warnings
from nodes.reports.notebook import echo_for_notebooks, result_as_html
from paramserver.base.wording import did_you_mean, echo, pluralize, suppress_echo
from paramserver.config.fields import list_keys, section_at
from paramserver.config.layers import COMMAND_LINE
from paramserver.errors import ConfigurationError, NotReady, UserError
from paramserver.training.driver.plan import new_run_name
from paramserver.training.events.progress_lines import ProgressMode, open_progress
from paramserver.training.result import Result
from paramserver_kernels.errors import KernelError

RecipeSource = str | Path | Mapping[str, object] | Recipe

SHORTHANDS = {
    "label": "data.label",
    "device": "device.select",
    "peers": "cluster.peers",
    "shards": "cluster.shards",
    "workers": "cluster.workers",
    "on": "launch.on",
    "cpus": "launch.cpus",
    "gpus": "launch.gpus",
    "memory": "launch.memory",
}


class TrainResult(Result):
    """The result of `paramserver.train`: the fields of `Result`, plus the trained model.

    ``history`` has one list per metric, with a value for each epoch:
    ``plt.plot(result.history["loss"])``
    or ``pandas.DataFrame(result.history)``.
    """

    def __repr__(self) -> str:
        accuracy = f", accuracy {self.accuracy:.4f}" if self.accuracy is not None else ""
        accuracy += f", R2 {r2:.4f}" if (r2 := self.metrics.get("r2")) is not None else ""
        if "accuracy" in (baseline := self.metrics.get("baseline", {})):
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
    progress: bool = True,
    **overrides: Any,
) -> TrainResult:
    """Train a model on local peers or on an engine, and block until the run ends.

    Works in scripts, in notebooks and inside a running event loop. To keep a loop responsive, use
    ``await asyncio.to_thread(paramserver.train, ...)``. Ctrl-C or SIGTERM stops the run gracefully
    and a
    second signal stops it immediately; the signal is then re-raised.

    Args:
        recipe: A bundled recipe's name, a TOML file, a dict with the same keys, or a `Recipe`. Given
            a data file such as a CSV, or in-memory data, a recipe is generated.
        data: A pandas or Polars data frame or an Arrow table, with the column ``label``; or ``(x,
            y)`` or ``(x, y, x_test, y_test)``, with ``x`` a data frame or an array of shape
            [examples, ...]; or a `Dataset`. A Ray Dataset, a Spark DataFrame, or an iterator of Arrow
            batches or data frames is streamed to the run's directory, so it need not fit in memory.
            Replaces the recipe's data.
        model: A `paramserver.Sequential` or `paramserver.Graph` that replaces the recipe's model.
        output: The run's directory, or a URL such as ``s3://bucket/run``; defaults to a new
            directory under ``runs/``.
        progress: Show progress on stderr, or below the cell in a notebook.
        **overrides: Recipe keys, with ``__`` for the dot: ``train__learning_rate=0.1``, ``seed=1``.
            Keys of ``train`` need no prefix (``epochs=3``). ``label``, ``device``, ``on``, ``peers``,
            ``shards``, ``workers``, ``cpus``, ``gpus`` and ``memory`` match the command-line
            options: ``on="ray", peers="2:8", memory="4G"``.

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
    recipe, data = sort_sources("paramserver.train", recipe, data)
    name = source_name(recipe)
    result = TrainResult(run=new_run_name(name), recipe=name)
    flags = keyword_flags(train, overrides)
    with echo_for_notebooks() if progress else suppress_echo():
        try:
            with (
                record_outcome(result),
                open_run(result, output) as (target, _),
                TrainingSession(result, output=target) as session,
            ):
                where = session.directory, session.track_file
                with open_recipe("paramserver.train", recipe, data, model, flags, *where) as loaded:
                    session.prepare(*loaded)
                shown = open_progress(ProgressMode.AUTO if progress else ProgressMode.NONE)
                got = run_in_thread(session, shown)
                for line in format_warnings(result.metrics):
                    echo(line)
        except KernelError as error:
            raise NotReady(str(error)) from error
    if got is not None:
        reraise_signal(got, f"run {result.run}", parse_path(result.output or session.directory))
    result.raise_if_stopped()
    return result


def evaluate(
    model: str | Path | TrainedModel,
    data: LabeledData | None = None,
    *,
    label: str | None = None,
    header: bool | None = None,
    sql: str | None = None,
    device: str = "auto",
) -> dict[str, object]:
    """Evaluate a trained model on labeled data.

    Args:
        model: A model, or a path that `paramserver.load` accepts.
        data: A file or a data frame of labeled rows, or ``(x, y)``; defaults to the test split of
            its recipe.
        label: The label column of a CSV file; defaults to the recipe's.
        header: Whether a CSV file has a header line; defaults to the recipe's setting.
        sql: A query that derives the model's columns from the table, which it calls ``data``.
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
    try:
        with suppress_echo():
            return evaluate_model(trained, data, label=label, header=header, sql=sql, device=device)
    except KernelError as error:
        raise NotReady(str(error)) from error


def sort_sources(
    caller: str, recipe: RecipeSource | InMemoryData | None, data: InMemoryData | None
) -> tuple[RecipeSource | None, InMemoryData | None]:
    """Return the recipe and the data among the arguments of the function ``caller``.

    Raises:
        UserError: There is neither, the data is given twice, or a type is wrong.
    """
    is_table = is_stream(recipe) or (is_frame(recipe) and not isinstance(recipe, Mapping))
    if is_table or isinstance(recipe, Dataset | list | tuple):
        if data is not None:
            raise UserError(f"{caller}: data was passed both positionally and as data=")
        recipe, data = None, cast(InMemoryData, recipe)
    if recipe is None and data is None:
        raise UserError(f"{caller}: give a recipe, a file of data, or data=(x, y)")
    if not isinstance(recipe, str | Path | Mapping | Recipe | None):
        raise UserError(
            f"{caller}: expected a recipe (name, path or dict) or data "
            "(a data frame, (x, y) or Dataset), "
            f"not {type(recipe).__name__}"
        )
    if is_spark_frame(data):
        from nodes.data.readers.tabular.spark import stream_frame  # slow to import

        data = stream_frame(data)
    return recipe, data


def keyword_flags(
    caller: Callable[..., object], overrides: Mapping[str, object]
) -> dict[str, object]:
    """Return the recipe keys for the extra keyword arguments of the function ``caller``.

    Raises:
        UserError: An argument is not a key.
    """
    flags = {_dotted_key(given, caller): value for given, value in overrides.items()}
    for key in ("peers", "workers"):
        if f"cluster.{key}" in flags:
            flags |= count_flags(key, flags[f"cluster.{key}"])
    return flags


def source_name(recipe: RecipeSource | None) -> str:
    """Return the name for a recipe's runs; None stands for data in memory."""
    if recipe is None:
        return Path(ARRAYS_FILE).stem
    if isinstance(recipe, Recipe):
        return recipe.name
    if isinstance(recipe, Mapping):
        return str(recipe.get("name", "recipe"))
    return recipe_name(recipe)


def _dotted_key(given: str, caller: Callable[..., object]) -> str:
    """Return the recipe key for a keyword argument; raise `ConfigurationError` if there is none."""
    if given in SHORTHANDS:
        return SHORTHANDS[given]
    if given in TrainConfig.model_fields and given not in Recipe.model_fields:
        return f"train.{given}"
    key = given.replace("__", ".")
    section = section_at(Recipe, tuple(key.split(".")[:-1]))
    last = key.rpartition(".")[2]
    if section is None or last in section.model_fields:
        return key
    words = [one.replace(".", "__") for one in list_keys(Recipe)]
    known = [*SHORTHANDS, *TrainConfig.model_fields, *(caller.__kwdefaults__ or ()), *words]
    raise ConfigurationError(
        f"paramserver.{caller.__name__}: no argument {given}{did_you_mean(given, known)}"
    )


@contextlib.contextmanager
def open_recipe(
    caller: str,
    recipe: RecipeSource | None,
    data: InMemoryData | None,
    model: ModelConfig | None,
    flags: Mapping[str, object],
    directory: Path,
    track: Callable[[Path], None],
) -> Iterator[tuple[Recipe, Schema | None]]:
    """Yield the recipe that the arguments of the function ``caller`` describe, and any given schema.

    In-memory data is first written to ``directory``, and ``track`` is called with each file. Data
    errors inside the context do not show those files' paths.
    """
    if isinstance(recipe, Recipe):
        recipe = _as_document(recipe, flags)
    if data is None:
        assert recipe is not None  # checked by `sort_sources`
        yield _load_recipe(caller, recipe, flags, model), None
        return
    parts = data if isinstance(data, list | tuple) else ()
    is_table = is_stream(data) or is_frame(data) or (len(parts) in (2, 4) and is_frame(parts[0]))
    names = FRAME_FILES if is_table else (ARRAYS_FILE,)
    paths = [(directory / name).absolute() for name in names]
    try:
        if is_table:
            from nodes.data.tables.in_memory import write_frames  # slow to import

            keys = write_frames(data, paths)
        else:
            keys = write_arrays(data, paths[0])
        for path in paths[: len(parts) // 2 or 1]:
            track(path)
        loaded = _load_recipe(
            caller, recipe if recipe is not None else paths[0], {**flags, **keys}, model
        )
        schema: Schema | None = None
        replaced_keys: list[str] = []  # these files of the recipe must not be read
        if isinstance(data, Dataset):
            schema, replaced_keys = data.schema, ["test_path", "validation_path"]
        elif len(parts) > 2 and not is_table:
            replaced_keys = ["test_path"]
        own = loaded.data.model_copy(update=dict.fromkeys(replaced_keys))
        yield loaded.model_copy(update={"data": own}), schema
    except DataError as error:
        message = str(error)
        for path in paths:
            message = message.replace(str(path), path.stem)
        raise DataError(message) from None


def _as_document(recipe: Recipe, flags: Mapping[str, object]) -> dict[str, object]:
    """Return a recipe as a plain dict; peer counts in ``flags`` replace the recipe's."""
    document = recipe.model_dump(mode="json", exclude_unset=True)
    if any(f"cluster.{key}" in flags for key in TOPOLOGY):
        for key in TOPOLOGY:
            document.get("cluster", {}).pop(key, None)
    return document


def _load_recipe(
    caller: str,
    recipe: str | Path | Mapping[str, object],
    flags: Mapping[str, object],
    model: ModelConfig | None,
) -> Recipe:
    try:
        return load_recipe(recipe, flags=flags, model=model).config
    except ConfigurationError as error:
        lines = [
            line.replace(f"{COMMAND_LINE}: ", f"{caller}: ", 1)
            if line.startswith(COMMAND_LINE)
            else line
            for line in str(error).splitlines()
        ]
        raise ConfigurationError("\n".join(lines), lines=lines) from None
