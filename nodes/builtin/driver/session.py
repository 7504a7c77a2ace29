"""Prepares and runs the training of a recipe, for both the command line and `paramserver.train`."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from nodes.builtin.data import Dataset, load_dataset
from nodes.builtin.data.config import SOURCE_KEYS
from nodes.builtin.data.remote.shared_cache import SharedCache
from nodes.builtin.data.schema import Schema
from nodes.builtin.driver.peer_count import choose_peers
from nodes.builtin.driver.resume import (
    check_same_data,
    load_run_data,
    resume_plan,
    stored_recipe,
)
from nodes.builtin.driver.sanity_checks import (
    check_data,
    check_schedule,
    suggest_learning_rate,
)
from nodes.builtin.driver.task import RecipeTask
from nodes.builtin.learning.smoke_test import choose_device
from nodes.builtin.models.file import read_pretrained
from nodes.builtin.models.warm_start import warm_start
from nodes.builtin.recipe.config import Recipe
from nodes.builtin.recipe.loading import recipe_file
from nodes.builtin.solvers.distributed.checks import check_solver
from nodes.run import (
    RECIPE_FILE,
    RECIPE_HEADER,
    RunOrigin,
    Session,
    check_reserved_gpus,
    describe_changes,
    plan_peers,
    with_peer_per_gpu,
    with_peers,
)
from paramserver.base import announce, content_hash, echo, pluralize, run_loop, write_atomic
from paramserver.errors import (
    ConfigurationError,
    Diverged,
    NotReady,
    ParamserverError,
    Unavailable,
    UserError,
)
from paramserver.operating_system import allowed_cores
from paramserver.training import EventStream, Plan
from paramserver_kernels.device.selection import select_device, select_gpus

if TYPE_CHECKING:
    from nodes.run import OpenRun, RunInputs
    from paramserver.monitor import RunPage
    from paramserver_kernels.engine.device_info import DeviceInfo


def _publish(dataset: Dataset, location: str | None) -> None:
    """Copy a dataset to the shared cache. If that fails, the workers fetch it from the driver."""
    try:
        if location is not None:
            SharedCache(location, dataset.fingerprint()).publish(dataset.store)
    except ParamserverError as error:
        echo(f"cluster.shared_cache: {error}; the workers fetch the data from this machine instead")


def _describe_target_scale(dataset: Dataset) -> str:
    """Return a note that tells the user how to read a loss on standardized regression targets."""
    loss = 1.0
    if dataset.schema.inherited:  # another model's scale does not give these targets variance 1
        variances = dataset.manifest.targets.variance
        loss = sum(variances) / len(variances)
    return f"the loss is on the standardized target: always predicting the mean gives {loss:.2g}"


def _describe_method(recipe: Recipe) -> str:
    """Return the consistency model, and what the workers push how often unless the run is plain BSP."""
    train = recipe.train
    method: str = recipe.consistency
    if recipe.has_async_deltas:
        interval = (
            ""
            if train.local_steps == "auto"
            else f" every {pluralize(train.first_local_steps, 'step')}"
        )
        codec = f", in {train.compression} between hosts" if train.compression else ""
        return f"{method}, pushing deltas{interval}{codec}"
    if train.compression:
        method += f" with {train.compression}"
    if (recipe.mode, recipe.consistency) == ("gradient", "bsp"):
        return method
    pushed = "deltas" if recipe.mode == "delta" else "gradients"
    steps = train.first_local_steps
    interval = f"{steps} minibatches" if steps > 1 else "minibatch"
    reason = " (no deltas with sparse layers)" if recipe.model.reads_ids else ""
    return f"{method}, pushing {pushed} every {interval}{reason}"


class TrainingSession(Session[Plan[RecipeTask]]):
    """A `Session` that trains the built-in model that a recipe describes."""

    _drives_because = (
        "cluster.storage serves only `paramserver train` without --resume auto and a URL as "
        "--output"
    )
    """Why this process drives a run on a standing cluster, unless `cluster_can_drive` knows more."""

    def prepare(
        self,
        recipe: Recipe,
        schema: Schema | None = None,
        *,
        dataset: Dataset | None = None,
        slot: int | None = None,
    ) -> None:
        """Connect to the launcher, select the device and load the data. Blocks.

        Args:
            recipe: What to train.
            schema: Column and class names, if the data file does not contain them.
            dataset: The recipe's data, if the caller has already loaded it.
            slot: This run's index among several of equal size on this machine; see `plan_peers`. If
                None, the run has the machine to itself, and may choose its number of peers.

        Raises:
            UserError: The data or the model is invalid.
            NotReady: The extra of a tracker is not installed.
            KernelError: No device matches the configuration, or the named device fails its smoke test.
        """
        self._track(recipe.tracking, recipe.dump_for_model())
        # First: a cluster manager may be unreachable, and local peers are slow to import.
        launches = not self._joins(recipe)
        local = launches and recipe.launch.on == "local"
        if launches:
            recipe = with_peer_per_gpu(recipe)
        given = recipe  # the recipe file omits a number of peers that is chosen below
        has_peer_count = recipe.cluster.has_counts or recipe.cluster.max_workers is not None
        chooses_peers = local and slot is None and not has_peer_count
        if chooses_peers and self._checkpoint is not None:
            # A resumed run keeps its workers, because more of them could mean more microbatches.
            stored = stored_recipe(self._checkpoint).cluster
            recipe = with_peers(recipe, stored.worker_count)
            chooses_peers = False
        elif chooses_peers:
            # This guess is right for small models, for which startup matters most.
            least = recipe.cluster.min_auto_peers
            recipe = with_peers(recipe, least, min_in_use=least)
        if launches:
            peers = partial(
                plan_peers, run=self.result.run, directory=self.directory, slot=slot or 0
            )
            self._connect(self._place(recipe, peers, slot=slot))
        device = recipe.device
        info = select_device(device.select, device.target_cpu, echo) if local else None
        task = self._load_task(recipe, schema, dataset)
        if info is not None:
            info = self._settle_peers(task, info, slot or 0, chooses_peers=chooses_peers)
            recipe = task.recipe
        plan = self._build_plan(task, info)
        if chooses_peers:
            echo(
                f"using {pluralize(recipe.cluster.worker_count, 'local peer')} for this model on "
                "this machine; --peers N sets another number"
            )
        if not local:
            _publish(plan.task.dataset, recipe.cluster.shared_cache)
        self.result.settings = recipe.dump()
        if self._checkpoint is None:
            self._write_recipe(given)
        if self._remote is not None:
            self._remote.link_saved_data(getattr(recipe.data, key) for key in SOURCE_KEYS)
        self._commit(plan, recipe.checkpoint)

    def load_same_data(self, recipe: Recipe) -> Dataset:
        """Load the data of a resumed run, before `prepare` starts any peer. Blocks.

        Raises:
            UserError: The data is invalid, or is not that of the checkpoint.
        """
        assert self._checkpoint is not None
        dataset = load_run_data(self._checkpoint, recipe)
        check_same_data(self._checkpoint, recipe, dataset)
        return dataset

    def cluster_can_drive(self, recipe: Recipe, *, required: bool) -> bool:
        """Return True if the run joins a standing cluster that can drive it. This method blocks.

        Raises:
            UserError: That is ``required``, and not possible.
            NotReady: The cluster is unreachable.
        """
        if self._remote is not None:
            obstacle = "needs a local directory as --output"
        elif not self._joins(recipe):
            obstacle = "needs a standing cluster or hosts: add --join, --zookeeper or --on ssh"
        else:
            from nodes.builtin.driver.detached.submitting import has_storage  # slow to import

            try:
                if run_loop(has_storage(recipe, self._join)):
                    return True
            except NotReady as error:
                # If ZooKeeper answers but has no such cluster yet, a driver here waits for its peers.
                if required or isinstance(error.__cause__, Unavailable):
                    raise
            self._drives_because = "no shard has cluster.storage"
            obstacle = (
                f"needs storage, but no shard of cluster {recipe.cluster.name} has cluster.storage: "
                "set it on the shards, or train without --detach"
            )
        if required:
            raise UserError(f"--detach {obstacle}")
        return False

    @contextlib.contextmanager
    def for_cluster(self, recipe: Recipe) -> Iterator[OpenRun]:
        """Prepare the `inputs`, and yield the connection that submits them to the standing cluster."""
        from nodes.builtin.driver.detached.submitting import cluster_of, submit_to_cluster

        with self.inputs(recipe) as inputs:
            target = cluster_of(recipe, self._join)
            yield submit_to_cluster(
                target, self.result.run, self.directory, inputs, self._checkpoint
            )

    @contextlib.contextmanager
    def inputs(self, recipe: Recipe, dataset: Dataset | None = None) -> Iterator[RunInputs]:
        """Load the data unless it is given, and yield what a driver on another machine needs. Blocks.

        Raises:
            UserError: The settings, the data, the model or the checkpoint are invalid.
        """
        from nodes.builtin.driver.detached.submitting import DRIVER_MODULE, recipe_files
        from nodes.run import RunInputs, inputs_for_hosts, plan_templates

        self._track(recipe.tracking, recipe.dump_for_model())
        joins = self._joins(recipe)
        plan = self._build_plan(self._load_task(recipe, None, dataset), None)
        plan.spec(workers=1, min_workers=1, min_shards=1)
        self.result.settings = recipe.dump()
        if self._checkpoint is None:
            self._write_recipe(recipe)
        self.origin = RunOrigin(
            name=recipe.name,
            settings=recipe.dump(),
            recipe=recipe.dump(),
            recipe_digest=content_hash(recipe_file(plan.task.recipe, plan.run)),
            options=plan.cluster_options,
        )
        if plan.resume is not None:
            self.origin.note_resume(plan.resume)
        with recipe_files(plan) as files:
            if joins:
                _publish(plan.task.dataset, recipe.cluster.shared_cache)
                yield RunInputs(recipe.dump(), files, DRIVER_MODULE)
            else:
                peers = partial(plan_peers, run=self.result.run, directory=self.directory)
                inputs = inputs_for_hosts(recipe, files, DRIVER_MODULE, self.directory)
                yield replace(inputs, templates=plan_templates(recipe, peers, script=False))

    def _write_recipe(self, recipe: Recipe) -> None:
        """Save the explicitly set keys as the run's recipe file, unless the user wrote that file."""
        path = self.directory / RECIPE_FILE
        try:
            with path.open("rb") as file:
                if file.read(len(RECIPE_HEADER)) != RECIPE_HEADER.encode():
                    return
        except FileNotFoundError:
            self.lock.track(path)
        except OSError:
            return
        write_atomic(path, recipe_file(recipe, self.result.run))

    def _load_task(
        self, recipe: Recipe, schema: Schema | None, dataset: Dataset | None
    ) -> RecipeTask:
        """Load the data unless ``dataset`` is given, and build the model for it."""
        if dataset is None and self._checkpoint is not None:  # `model.weights` may be gone
            dataset = load_run_data(self._checkpoint, recipe)
        elif dataset is None:  # data that comes with its ``schema`` is already preprocessed
            base = read_pretrained(recipe.model.weights) if schema is None else None
            dataset = load_dataset(recipe.data, base)
        if schema is not None:
            dataset = replace(dataset, schema=schema)
        return RecipeTask(recipe, dataset)

    def _settle_peers(
        self, task: RecipeTask, first: DeviceInfo, slot: int, *, chooses_peers: bool
    ) -> DeviceInfo:
        """Return the device for the task's model, and replace the local peers if they do not suit it.

        The peers were started on the device ``first``, before the model was known. If
        ``chooses_peers`` is True, the task's recipe gets the number of peers that should be fastest.
        """
        recipe = task.recipe
        info = choose_device(recipe.device, recipe, task.dataset, echo)
        device = recipe.device
        if info != first:  # only for the peers: the stored recipe keeps "auto"
            device = device.model_copy(update={"select": info.selector})
        if chooses_peers:
            gpus = select_gpus(device.select, device.target_cpu, echo)
            count = choose_peers(task, len(allowed_cores()), len(gpus))
            if count > recipe.cluster.min_auto_peers:
                task.recipe = with_peers(recipe, count)
        if self._launched is not None and (info != first or task.recipe is not recipe):
            self._launched.launcher.stop()  # a process gets its device and its cores when it starts
            settings = task.recipe.model_copy(update={"device": device})
            self._connect(plan_peers(settings, self.result.run, self.directory, slot))
        return info

    def _build_plan(self, task: RecipeTask, info: DeviceInfo | None) -> Plan[RecipeTask]:
        """Check the task against its data and the checkpoint, and print a summary of them.

        ``info`` is the device of the peers if they are local, and otherwise None.
        """
        result = self.result
        checkpoint = self._checkpoint
        recipe = task.recipe
        local = info is not None
        notes = [f"warning: {line}" for line in self._check_task(task)]
        notes += check_reserved_gpus(recipe)
        plan = task.plan(result.run, self._join, self._peer_file)
        if recipe.model.weights is not None and checkpoint is None:
            from nodes.builtin.driver.continuation import continue_state  # slow to import

            weights = task.pretraining.initial_weights(recipe.seed)
            note, rows = warm_start(task.model, recipe.model.weights, weights, task.dataset.schema)
            state, kept = continue_state(task, recipe.model.weights, weights, rows)
            notes += [note, kept]
            task.start_from(weights)
            plan = replace(plan, weights=weights, rows=rows, state=state)
        if checkpoint is not None:
            plan = resume_plan(checkpoint, plan)
            notes += describe_changes(
                stored_recipe(checkpoint), recipe, local=local, notice=checkpoint.manifest.notice
            )
        if info is not None:
            result.device = info.label
            echo(f"device: {info}")
        announce(str(plan.task.dataset))
        if plan.task.dataset.schema.target is not None:
            notes.append(_describe_target_scale(task.dataset))
        for note in notes + plan.task.batch_norm_warnings():
            echo(note)
        self._announce_run(task)
        return plan

    def _check_task(self, task: RecipeTask) -> list[str]:
        """Return warnings about settings that suit the data badly, and raise for impossible ones."""
        checkpoint = self._checkpoint
        recipe = task.recipe
        dataset = task.dataset
        for key in ("patience", "restore_best"):
            if getattr(recipe.early_stopping, key) and not len(dataset.validation):
                raise ConfigurationError(
                    f"early_stopping.{key}: needs validation data: set data.validation, such as 0.1"
                )
        solves = recipe.train.solver is not None  # a solver's batch size is only an upper bound
        warnings = check_data(dataset, dataset.examples if solves else recipe.train.batch_size)
        warnings += check_schedule(recipe.scheduled_train, dataset.examples)
        if solves:
            solver_warnings = check_solver(recipe, task.model, dataset)
            # A stored recipe has every key, even those that a solver ignores.
            if checkpoint is None:
                warnings += solver_warnings
        return warnings

    def _announce_run(self, task: RecipeTask) -> None:
        """Print the model's size, the training method, the run's length and where it resumes."""
        checkpoint = self._checkpoint
        recipe = task.recipe
        model = task.model
        epochs = task.pretraining.epochs + recipe.train.epochs
        tables = len(model.sparse_tables)
        size = pluralize(model.size - model.state, "parameter")
        if tables:
            size += f" and {pluralize(tables, 'sparse table')}"
        length = pluralize(epochs, "epoch")
        if task.pretraining.epochs:
            length += f", the first {task.pretraining.epochs} for pretraining"
        announce(f"run {self.result.run}: {size}, {_describe_method(recipe)}, {length}")
        if checkpoint is not None:
            done = checkpoint.run["epochs_done"]
            over = ": training is complete, raise --epochs to continue" if done >= epochs else ""
            echo(f"resuming from {checkpoint.directory}, after {pluralize(done, 'epoch')}{over}")

    async def _connect_and_drive(
        self, plan: Plan[RecipeTask], stream: EventStream, page: RunPage
    ) -> None:
        from nodes.run import LaunchedPeers, existing_cluster
        from paramserver.training import Driver

        recipe = plan.task.recipe
        launch = self._launched
        if launch is not None:
            async with self._new_cluster(recipe, page) as (peer, bootstrap):
                peers = LaunchedPeers(recipe.cluster, launch, peer, bootstrap)
                async with peers.running(self.result):
                    await self._drive(Driver, plan, recipe, peer, stream, peers)
        else:
            async with existing_cluster(
                recipe, self._join, page, reason=self._drives_because
            ) as peer:
                await self._drive(Driver, plan, recipe, peer, stream)

    async def _train(self, stream: EventStream, page: RunPage) -> None:
        plan = self._plan
        result = self.result
        if plan is None:
            raise ValueError("prepare the session first")
        from nodes.builtin.driver.best_weights import restore_best_weights  # slow to import

        task = plan.task
        recipe = plan.task.recipe
        scale = task.dataset.schema.target
        is_mse = [(one.loss, one.weight) for one in task.model.heads] == [("mean_squared_error", 1)]
        if scale is not None and len(scale.std) == 1 and is_mse and not recipe.pretrain.method:
            page.target_scale = scale.std[0]
        await self._connect_and_drive(plan, stream, page)
        if result.failed_with(Diverged) and stream.run is not None:
            key, rate = suggest_learning_rate(stream.run, task.untrained_loss, recipe.pretrain)
            self._remedy = ("--set", f"{key}={rate:.3g}")
            if task.model.sparse_tables and result.error and key == "train.learning_rate":
                result.error += (
                    "; that applies only to dense weights: for the rows, lower the sparse layers' "
                    "optimizer.learning_rate in a new run"
                )
        if result.status == "done" and recipe.early_stopping.restore_best:
            await restore_best_weights(task, result, self.directory)
