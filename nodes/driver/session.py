"""One run from its recipe to its result: the common part of `node train` and `nodes.train`."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from nodes.data import load_dataset
from nodes.data.schema import Schema
from nodes.driver.local_peers import LocalPeers, peer_config, start_peers
from nodes.driver.resume import changes, resume_plan
from nodes.driver.sanity_checks import check_data, remedy_after_divergence
from nodes.driver.solving.checks import check_solver
from nodes.driver.task import RecipeTask
from nodes.models.warm_start import warm_start
from nodes.recipe.config import Recipe
from nodes.recipe.loading import RECIPE_FILE
from paramserver.base.files import write_atomic
from paramserver.base.line_writer import nonblocking_echo
from paramserver.base.wording import echo, pluralize
from paramserver.checkpoint.files import Checkpoint
from paramserver.cli.signals import Interrupted
from paramserver.config.documents import to_toml
from paramserver.config.secrets import read_secret
from paramserver.errors import ConfigurationError, NotReady, ParamserverError, error_class
from paramserver.launch.children import Children
from paramserver.training.driver.directory import RunDirectory, owning_directory, run_directory
from paramserver.training.driver.plan import Plan
from paramserver.training.events.history import History
from paramserver.training.events.progress import Progress
from paramserver.training.events.stream import EventStream
from paramserver.training.result import RESULT_FILE, Result
from paramserver_kernels.device.selection import select_device
from paramserver_kernels.errors import KernelError

if TYPE_CHECKING:
    from paramserver.training.driver.driver import Driver
    from paramserver.training.events.run_page import RunPage


RECIPE_HEAD = "# The recipe of run "
"""How the file begins; one that begins otherwise is a person's own."""


@contextlib.contextmanager
def recording(result: Result) -> Iterator[None]:
    """Note in ``result`` how long a run took and why it failed; write it if the run has a folder."""
    began = time.monotonic()
    try:
        yield
    except (ParamserverError, KernelError) as error:
        result.status, result.error = "failed", str(error)
        raise
    except Interrupted:
        result.status, result.error = "stopped", "stopped before the run had begun"
        raise
    finally:
        result.total_seconds = time.monotonic() - began
        try:
            result.write()
        except NotReady as error:
            echo(str(error))


class TrainingSession:
    """One run: `prepare` it, `run` it on an event loop, and `stop` or `cancel` it there.

    Use as a context manager: it holds the run's folder, and ends peers that are left.

    ``join`` is the address of a running cluster. Without it the run goes to the cluster at the recipe's
    ZooKeeper, and without that to local peers of its own. A run that resumes from a ``checkpoint``
    stays in its folder unless ``output`` names another.
    """

    def __init__(
        self,
        result: Result,
        *,
        output: Path | None = None,
        join: str | None = None,
        checkpoint: Checkpoint | None = None,
    ) -> None:
        self.result = result
        self.folder = output if output is not None else run_directory(result.run, checkpoint)
        self._join = join
        self._checkpoint = checkpoint
        home = owning_directory(checkpoint) if checkpoint is not None else None
        self._again = home is not None and home.resolve() == self.folder.resolve()
        self._place = RunDirectory(self.folder, resuming=self._again)
        self._open = contextlib.ExitStack()
        self._plan: Plan[RecipeTask] | None = None
        self._peers: LocalPeers | None = None
        self._driver: Driver | None = None
        self._page: RunPage | None = None
        self._task: asyncio.Task[object] | None = None
        self._asked = False

    def __repr__(self) -> str:
        return f"<TrainingSession of {self.result.run} in {self.folder}>"

    def __enter__(self) -> TrainingSession:
        self._open.enter_context(self._place)
        return self

    def __exit__(self, *_: object) -> None:
        self._plan = None
        self._open.close()

    def prepare(self, recipe: Recipe, schema: Schema | None = None) -> None:
        """Start peers of its own, choose the device and load the data. Blocks.

        ``schema`` is what the model has to know of the data if the data's file does not say it. If
        this fails, the context leaves no new folder.

        Raises:
            UserError: data or model are wrong; the text says what to change.
            KernelError: there is no such device here.
        """
        if self._join is not None or recipe.cluster.zookeeper.address is not None:
            read_secret(peer_config(recipe))  # its faults are reported before anything else
        else:  # first, since their imports take longer than all that follows
            children = Children(self.folder)
            self._open.callback(self._end, children)
            self._peers = LocalPeers(children, start_peers(children, recipe))
        self._plan = self._look(recipe, schema)
        self.result.settings = recipe.dump()
        if self._checkpoint is None:
            self._write_recipe(recipe)
        self._place.keep()
        self.result.output = str(self.folder)

    def brought(self, path: Path) -> None:
        """Count a file in the folder as part of the run: it is removed if the run cannot begin."""
        self._place.track(path)

    def _write_recipe(self, recipe: Recipe) -> None:
        """Write the recipe as a person would: with the keys that were given or chosen.

        A recipe of the user's own in the run's folder stays.
        """
        path = self.folder / RECIPE_FILE
        try:
            with path.open("rb") as file:
                if file.read(len(RECIPE_HEAD)) != RECIPE_HEAD.encode():
                    return
        except FileNotFoundError:
            self.brought(path)
        except OSError:
            return
        text = to_toml(recipe.model_dump(mode="json", exclude_unset=True))
        write_atomic(path, f"{RECIPE_HEAD}{self.result.run}.\n{text}".encode())

    def _end(self, children: Children) -> None:
        children.kill()
        self._place.track(*children.began)

    def _look(self, recipe: Recipe, schema: Schema | None) -> Plan[RecipeTask]:
        """Open device, data and checkpoint, and report what they are."""
        result, checkpoint = self.result, self._checkpoint
        info = (
            select_device(recipe.device.select, recipe.device.target_cpu, echo)
            if self._peers is not None
            else None
        )
        dataset = load_dataset(recipe.data)
        if schema is not None:
            dataset = replace(dataset, schema=schema)
        task = RecipeTask(recipe, dataset)
        pretraining, model = task.pretraining, task.model
        if recipe.early_stopping.patience is not None and not len(dataset.validation_x):
            raise ConfigurationError(
                "early_stopping.patience: needs validation data: set data.validation, such as 0.1"
            )
        solves = recipe.train.solver is not None  # then the minibatch is all of the data at most
        notes = check_data(dataset, recipe.train.batch_size if not solves else dataset.examples)
        told = check_solver(recipe, model, dataset) if solves else []
        notes += told if checkpoint is None else []  # the stored recipe has every key
        plan = task.plan(result.run, self._join)
        if recipe.model.weights is not None and checkpoint is None:
            weights = pretraining.initial_weights(recipe.seed)
            notes.append(warm_start(model, recipe.model.weights, weights, dataset.transform))
            plan = replace(plan, weights=weights)
        if checkpoint is not None:
            plan = resume_plan(checkpoint, plan, self.folder)
            changed = changes(checkpoint, recipe)
            notes += [f"changed in this attempt: {changed}"] if changed else []
        if info is not None:
            result.device = info.label
            echo(f"device: {info}")
        echo(repr(plan.task.dataset))
        if plan.task.dataset.schema.target is not None:
            notes.append("losses are of the standardized target: always answering its mean gives 1")
        for note in notes:
            echo(note)
        before, epochs = pretraining.epochs, pretraining.epochs + recipe.train.epochs
        echo(
            f"run {result.run}: {pluralize(model.size - model.state, 'parameter')}, "
            f"{recipe.consistency}, {pluralize(epochs, 'epoch')}"
            + (f", the first {before} of them to pretrain" if before else "")
        )
        if checkpoint is not None:
            done = checkpoint.run["epochs_done"]
            over = ": all are done, give --epochs for more" if done >= epochs else ""
            echo(f"going on from {checkpoint.directory}, after {pluralize(done, 'epoch')}{over}")
        return plan

    async def run(self, progress: Progress) -> None:
        """Have its own peers join, or join a cluster, and follow the run to its end.

        A run that was asked to stop has not failed: its result says "stopped".

        Raises:
            ParamserverError: the run failed, or could not begin.
        """
        plan, result = self._plan, self.result
        if plan is None:
            raise ValueError("prepare the session first")
        # Imported late: the run's own peers start meanwhile.
        from nodes.driver.joined import train_joined
        from nodes.driver.local import train_locally
        from paramserver.training.events.event_log import EVENTS_FILE, EventLog
        from paramserver.training.events.run_page import RunPage

        self._task = asyncio.current_task()
        page = self._page = RunPage(result)
        history = History()
        if (checkpoint := self._checkpoint) is not None:
            history.load(run_directory("", checkpoint) / EVENTS_FILE, checkpoint.run["epochs_done"])
        with EventLog(self.folder / EVENTS_FILE) as events, progress, nonblocking_echo():
            if not self._again:  # else it is the earlier attempt's until this one begins
                (self.folder / RESULT_FILE).unlink(missing_ok=True)

            stream = EventStream(events, history, page, progress)
            remedy: tuple[str, ...] = ()
            try:
                if self._peers is not None:
                    await train_locally(
                        plan, result, self.folder, stream, self._begin, page, self._peers
                    )
                else:
                    await train_joined(
                        plan, result, self.folder, stream, self._begin, page, self._join
                    )
                if result.status == "failed":
                    if stream.run is not None and result.exit_code == ParamserverError.exit_code:
                        # It has diverged.
                        settings = plan.task.recipe.pretrain
                        found = remedy_after_divergence(
                            stream.run, plan.task.untrained_loss, settings
                        )
                        remedy = ("--set", found)
                    raise _failure(result)
            except asyncio.CancelledError:
                if not self._asked:
                    raise
                begun = self._driver is not None and (self._driver.started or result.restarts > 0)
                how = "at once, so the last steps are lost" if begun else "before the run had begun"
                result.status, result.error = "stopped", f"stopped {how}"
            except (ParamserverError, KernelError) as error:
                result.status, result.error = "failed", str(error)
                raise
            finally:
                if result.status != "done":
                    result.resume = plan.resume_command(self.folder, *remedy)
                result.history = history.columns()
                stream.end(result)

    def stop(self, reason: str) -> None:
        """End the run in good order: the step under way is finished, and the model kept."""
        echo("stopping in good order; once more to stop at once")
        self._asked = True
        if self._driver is not None and self._driver.started:
            self._driver.stop(reason)
        elif self._task is not None:
            self._task.cancel()

    def cancel(self) -> None:
        """End the run at once; peers of its own end with it."""
        self._asked = True
        if self._task is not None:
            self._task.cancel()

    def linger(self, seconds: float) -> None:
        """Serve the status page for some seconds more, once the run is over and all is printed."""
        if self._page is not None:
            self._page.linger(seconds)

    def _begin(self, driver: Driver) -> None:
        self._driver = driver
        if self._page is not None:
            self._page.waits_for = driver.waits_for


def _failure(result: Result) -> ParamserverError:
    """Return the error that a run ended with."""
    return error_class(result.exit_code)(result.error or "the run failed")
