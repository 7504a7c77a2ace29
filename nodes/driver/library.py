"""`nodes.train` and `nodes.evaluate`, for programs, notebooks and running event loops."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property
from pathlib import Path
from typing import Any

from nodes.data.dataset import Dataset
from nodes.data.readers.arrays import ARRAYS_FILE, InMemoryData, write_arrays
from nodes.data.schema import Schema
from nodes.driver.resume import TOPOLOGY
from nodes.driver.session import TrainingSession, recording
from nodes.driver.session_thread import run_in_thread, take_course
from nodes.errors import DataError
from nodes.inference.trained import TrainedModel, load
from nodes.models.config import ModelConfig
from nodes.recipe.config import Recipe, TrainConfig
from nodes.recipe.loading import load_recipe, parse_path, recipe_name
from nodes.reports.evaluation import LabeledData, evaluate_model
from nodes.reports.notebook import echo_for_notebooks, result_as_html
from paramserver.base.wording import did_you_mean, pluralize, suppress_echo
from paramserver.config.fields import list_keys, section_at
from paramserver.config.layers import COMMAND_LINE
from paramserver.errors import ConfigurationError, NotReady, UserError
from paramserver.training.driver.plan import new_run_name
from paramserver.training.events.progress_lines import ProgressMode, open_progress
from paramserver.training.result import Result
from paramserver_kernels.errors import KernelError

SHORT = {
    "label": "data.label",
    "device": "device.select",
    "peers": "cluster.peers",
    "shards": "cluster.shards",
    "workers": "cluster.workers",
}


class Trained(Result):
    """How a run ended: the fields of `Result`, and the model that it left.

    ``history`` has the epochs, by column: ``plt.plot(result.history["loss"])``, or
    ``pandas.DataFrame(result.history)``.
    """

    def __repr__(self) -> str:
        accuracy = f", accuracy {self.accuracy:.4f}" if self.accuracy is not None else ""
        accuracy += f", R2 {r2:.4f}" if (r2 := self.metrics.get("r2")) is not None else ""
        epochs = pluralize(self.epochs, "epoch")
        return f"<Trained {self.run}: {self.status} after {epochs}{accuracy}, {self.output}>"

    def _repr_html_(self) -> str:
        return result_as_html(self)

    @cached_property
    def model(self) -> TrainedModel:
        """The trained model, as `nodes.load` returns it."""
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
) -> Trained:
    """Train a recipe on local peers, and return when the run is over.

    It works in a script, a notebook and inside a running event loop, which it blocks
    (``await asyncio.to_thread(nodes.train, …)`` does not). Ctrl-C and SIGTERM end the run in good
    order, a second one at once; then the signal takes its usual course.

    Args:
        recipe: a shipped recipe's name, a file's path, a dict like such a file, or a `Recipe`. For a
            file of data, such as a CSV, a recipe is made; ``label`` names the column to predict.
            One is made for ``data`` too if no recipe is given, and data may stand in its place.
        data: a `Dataset`, or arrays (x, y) or (x, y, x_test, y_test), instead of the recipe's.
        model: a `nodes.Sequential` or `nodes.Graph` to train in place of the recipe's.
        output: the run's folder, a new one under runs/ unless given.
        progress: whether to say how the run goes: on stderr, in a notebook below the cell.
        overrides: values by key, with ``__`` for the dot: ``train__learning_rate=0.1``, ``seed=1``.
            What is in ``train`` needs no prefix (``epochs=3``); ``label``, ``device``, ``peers``,
            ``shards`` and ``workers`` are what they are on the command line.

    Raises:
        UserError: recipe, data or folder are wrong.
        NotReady: this machine is not ready.
        ParamserverError: the run failed; the text says why.
        KeyboardInterrupt: Ctrl-C stopped the run; the text names its folder.
    """
    if isinstance(recipe, Dataset | list | tuple):
        if data is not None:
            raise UserError(
                "nodes.train: data was given twice: in place of the recipe, and as data"
            )
        recipe, data = None, recipe
    if recipe is None and data is None:
        raise UserError("nodes.train: give a recipe, a file of data, or data=(x, y)")
    if not isinstance(recipe, str | Path | Mapping | Recipe | None):
        raise UserError(
            "nodes.train: a recipe is a name, a path or a dict, and data are (x, y) or a Dataset, "
            f"not {type(recipe).__name__}"
        )
    name = _name(recipe)
    result = Trained(run=new_run_name(name), recipe=name)
    session = TrainingSession(result, output=parse_path(output) if output is not None else None)
    flags = {_key(given): value for given, value in overrides.items()}
    with echo_for_notebooks() if progress else suppress_echo():
        try:
            with recording(result), session:
                _prepare(session, recipe, data, model, flags)
                shown = open_progress(ProgressMode.AUTO if progress else ProgressMode.NONE)
                got = run_in_thread(session, shown)
        except KernelError as error:
            raise NotReady(str(error)) from error
    if got is not None:
        take_course(got, session)
    result.raise_if_stopped()
    return result


def evaluate(
    model: str | Path | TrainedModel,
    data: LabeledData | None = None,
    *,
    label: str | None = None,
    header: bool | None = None,
    device: str = "auto",
) -> dict[str, object]:
    """Measure a trained model, as ``node evaluate --json`` does.

        nodes.evaluate("runs/digits-…")["accuracy"]
        nodes.evaluate(result.model, (x, y))

    Args:
        model: a model, or its folder or file as `nodes.load` takes it.
        data: a file of labelled rows, or arrays (x, y); by default the test rows of its recipe.
        label: the label column of a CSV file, by default the recipe's.
        header: whether the first line of a CSV file has names, by default as in the recipe.
        device: as on the command line, or "numpy".

    Raises:
        UserError: model or data are wrong.
        NotReady: this machine has no such device.
    """
    trained = model if isinstance(model, TrainedModel) else load(model)
    try:
        with suppress_echo():
            return evaluate_model(trained, data, label=label, header=header, device=device)
    except KernelError as error:
        raise NotReady(str(error)) from error


def _name(recipe: str | Path | Mapping[str, object] | Recipe | None) -> str:
    if recipe is None:
        return Path(ARRAYS_FILE).stem
    if isinstance(recipe, Recipe):
        return recipe.name
    if isinstance(recipe, Mapping):
        return str(recipe.get("name", "recipe"))
    return recipe_name(recipe)


def _key(given: str) -> str:
    """Return the dotted key that an override's name stands for.

    Raises:
        ConfigurationError: there is none; the text has the nearest name.
    """
    if given in SHORT:
        return SHORT[given]
    if given in TrainConfig.model_fields and given not in Recipe.model_fields:
        return f"train.{given}"
    key = given.replace("__", ".")
    section = section_at(Recipe, tuple(key.split(".")[:-1]))
    last = key.rpartition(".")[2]
    if section is None or last in section.model_fields:
        return key
    words = [one.replace(".", "__") for one in list_keys(Recipe)]
    known = [*SHORT, *TrainConfig.model_fields, *(train.__kwdefaults__ or ()), *words]
    raise ConfigurationError(f"nodes.train: no argument {given}{did_you_mean(given, known)}")


def _prepare(
    session: TrainingSession,
    recipe: str | Path | Mapping[str, object] | Recipe | None,
    data: InMemoryData | None,
    model: ModelConfig | None,
    flags: Mapping[str, object],
) -> None:
    """Prepare a session, and write data in memory into the run's folder for its peers.

    Raises:
        UserError: recipe or data are wrong.
    """
    if isinstance(recipe, Recipe):
        recipe = _as_document(recipe, flags)
    if data is None:
        assert recipe is not None  # `train` has seen to it
        session.prepare(_loaded(recipe, flags, model))
        return
    path = (session.folder / ARRAYS_FILE).absolute()
    try:
        keys = write_arrays(data, path)
        session.brought(path)
        loaded = _loaded(recipe if recipe is not None else path, {**flags, **keys}, model)
        schema: Schema | None = None
        brought: list[str] = []  # the recipe's own files are not to be read
        if isinstance(data, Dataset):
            schema, brought = data.schema, ["test_path", "validation_path"]
        elif len(data) > 2:
            brought = ["test_path"]
        own = loaded.data.model_copy(update=dict.fromkeys(brought))
        session.prepare(loaded.model_copy(update={"data": own}), schema)
    except DataError as error:
        raise DataError(str(error).replace(str(path), "data")) from None


def _as_document(recipe: Recipe, flags: Mapping[str, object]) -> dict[str, object]:
    """Return a recipe as a file would hold it; a topology in ``flags`` replaces the recipe's."""
    document = recipe.model_dump(mode="json", exclude_unset=True)
    if any(f"cluster.{key}" in flags for key in TOPOLOGY):
        for key in TOPOLOGY:
            document.get("cluster", {}).pop(key, None)
    return document


def _loaded(
    recipe: str | Path | Mapping[str, object],
    flags: Mapping[str, object],
    model: ModelConfig | None,
) -> Recipe:
    try:
        return load_recipe(recipe, flags=flags, model=model).config
    except ConfigurationError as error:
        lines = [
            line.replace(f"{COMMAND_LINE}: ", "nodes.train: ", 1)
            if line.startswith(COMMAND_LINE)
            else line
            for line in str(error).splitlines()
        ]
        raise ConfigurationError("\n".join(lines), lines=lines) from None
