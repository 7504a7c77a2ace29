"""Runs a hyperparameter search, for both the ``search`` command and `paramserver.search`."""

from __future__ import annotations

import contextlib
import shlex
import signal
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from nodes.builtin.driver.resume import check_same_data
from nodes.builtin.driver.sanity_checks import find_dense_only_keys
from nodes.builtin.models.file import MODEL_FILE
from nodes.builtin.recipe.config import Recipe
from nodes.builtin.search.attempt import TRIALS_DIR, trial_directory
from nodes.builtin.search.display import Display
from nodes.builtin.search.journal import JOURNAL_FILE, SearchJournal
from nodes.builtin.search.plot import draw_plot
from nodes.builtin.search.ranking import EPOCH_METRICS, find_idle_keys
from nodes.builtin.search.records import Settings, Trial, choose_sampler, ranked
from nodes.builtin.search.report import SearchResult, format_csv, format_score, row_of
from nodes.builtin.search.runner import SearchRunner
from nodes.builtin.search.space import Space, count_points, grid_point, probe_points
from nodes.builtin.search.variants import (
    TrialRecipes,
    check_keys,
    choose_pruning,
    override,
    resumed_recipe,
    with_validation,
)
from nodes.run import count_options, parse_path, resume_options, with_peer_per_gpu
from paramserver.base import echo, import_optional, pluralize, write_atomic
from paramserver.checkpoint import BEST_FILE, ObjectUrl, load_latest
from paramserver.cli import Interrupted
from paramserver.config import TableRunSpec, to_toml
from paramserver.errors import BadCheckpoint, NotReady, ParamserverError, UserError
from paramserver.training import RESULT_FILE, RUNS, RunDirectory, link, new_run_name
from paramserver_kernels.errors import KernelError

BEST_RECIPE_FILE = "best.toml"
TABLE_FILE = "trials.csv"
PLOT_FILE = "search.png"
MAX_PARALLEL = 64
"""The maximum number of trials that run at the same time.

Each running trial has a driver with several threads and sockets in this process.
"""


class SearchSession:
    """Runs a hyperparameter search, and records its trials so that it can be resumed.

    Inside ``with session.lock:``, call `create` or `resume`, and then call `run`.

    Args:
        result: Updated as the search progresses.
        output: The directory of a new search; defaults to a new one under ``runs/``.
        resume: The directory of a search to continue.
        parallel: The number of trials at a time.

    Attributes:
        directory: The search's directory.
        lock: A context manager that locks the directory. If no trial ever starts, it removes the
            files that were passed to its ``track`` method.
        signals: The termination signals that stopped it.

    Raises:
        UserError: The arguments are invalid.
        NotReady: The extra ``search`` is not installed.
    """

    def __init__(
        self,
        result: SearchResult,
        output: str | Path | None,
        resume: str | Path | None,
        parallel: int,
    ) -> None:
        if not (isinstance(parallel, int) and 0 < parallel <= MAX_PARALLEL):
            raise UserError(f"--parallel {parallel}: must be an integer from 1 to {MAX_PARALLEL}")
        if output is not None and resume is not None:
            raise UserError("--output: a search is resumed in its own directory")
        default = RUNS / new_run_name(f"{result.recipe}-search")
        self.directory = parse_path(resume or output or default)
        if isinstance(self.directory, ObjectUrl):
            raise UserError(f"{self.directory}: a search needs a directory on a file system")
        if resume is not None and not (self.directory / JOURNAL_FILE).exists():
            raise UserError(f"{resume}: not the directory of a search: it has no {JOURNAL_FILE}")
        for package in ("optuna", "matplotlib"):
            import_optional(package, "a search", "search")
        self.result = result
        self._parallel = parallel
        self.signals: list[signal.Signals] = []
        self.lock = RunDirectory(self.directory, resuming=resume is not None)
        self._journal = SearchJournal(self.directory)
        self._prepared: tuple[Settings, TrialRecipes] | None = None

    def check_unused(self) -> None:
        """Raise `UserError` if the directory holds a search, or files that a search would replace.

        Call this before writing to it.
        """
        if self._journal.path.exists() or (self.directory / TRIALS_DIR).exists():
            raise UserError(
                f"{self.directory} holds another search: choose another --output, or continue "
                f"with --resume {shlex.quote(str(self.directory))}"
            )
        for name in (BEST_FILE, BEST_RECIPE_FILE, TABLE_FILE, PLOT_FILE, RESULT_FILE):
            path = self.directory / name
            if path.exists():
                raise UserError(f"{path} would be overwritten: choose another --output")

    def create(
        self,
        recipe: Recipe,
        space: Space,
        sampler: str | None,
        trials: int | None,
        prune: bool | None,
        metric: str | None,
    ) -> None:
        """Start a new search: load the data, validate the values to try, and create the journal.

        ``sampler``, ``trials``, ``prune`` and ``metric`` may be None, which selects their defaults.

        Raises:
            UserError: The search, its data or one of its points is invalid.
        """
        chosen, count = choose_sampler(space, sampler, trials)
        if metric in EPOCH_METRICS:
            recipe = override(recipe, {"early_stopping.metric": metric})
        _check_recipe(recipe, space, metric)
        prune = choose_pruning(recipe, space, prune, chosen)
        recipe = with_validation(with_peer_per_gpu(recipe))
        workers = recipe.cluster.max_workers or recipe.cluster.worker_count
        variants = TrialRecipes(recipe, workers, metric)
        size = count_points(space)
        every = (grid_point(space, index) for index in range(count))
        points = every if count == size else probe_points(space)
        for point in points:
            variants.build(point)
        data = variants.dataset.fingerprint()
        settings = Settings(
            recipe.dump_explicit(),
            space,
            chosen,
            count,
            prune,
            workers,
            data,
            variants.metric,
            variants.dataset.schema.reading,
        )
        self.lock.track(self._journal.path)
        self._journal.append(settings)
        self._prepared = settings, variants

    def resume(
        self,
        sets: Sequence[str],
        flags: Mapping[str, object],
        trials: int | None,
        metric: str | None,
    ) -> None:
        """Continue an earlier search from its journal.

        ``trials`` may raise its total number of trials.

        Raises:
            UserError: The journal is corrupt, or the recipe or the data has changed.
        """
        settings = self._journal.read()
        recipe = resumed_recipe(settings.recipe, sets, flags)
        if metric not in (None, settings.metric):
            raise UserError(
                f"--metric {metric}: this search ranks by {settings.metric}: start a new one"
            )
        _check_recipe(recipe, settings.space, settings.metric)
        self.result.recipe = recipe.name
        wanted = settings.trials if trials is None else trials
        _, count = choose_sampler(settings.space, settings.sampler, wanted)
        if count < len(self._journal.trials):
            raise UserError(f"--trials {trials}: {len(self._journal.trials)} have already started")
        variants = TrialRecipes(recipe, settings.workers, settings.metric, settings.reading)
        if not self._has_same_data(settings, variants):
            raise UserError(
                f"{variants.dataset.name}: the data has changed since the search began, so the "
                "scores could not be compared: restore it, or start a new search"
            )
        if count != settings.trials:
            settings = replace(settings, trials=count)
            self._journal.append(settings)
        self._keep()
        self._prepared = settings, variants

    def _has_same_data(self, settings: Settings, variants: TrialRecipes) -> bool:
        """Return True if the data is that with which the search began.

        Another release may give it another fingerprint, but a trial's checkpoint describes it in full.
        """
        if variants.dataset.fingerprint() == settings.data:
            return True
        for number in self._journal.trials:
            with contextlib.suppress(BadCheckpoint):
                checkpoint = load_latest(trial_directory(self.directory, number))
                if checkpoint.spec_as(TableRunSpec).data_fingerprint == settings.data:
                    check_same_data(checkpoint, variants.recipe, variants.dataset)
                    return True
        return False

    def run(self, *, live: bool) -> None:
        """Run the remaining trials, and write the results, also after a signal or an error.

        Args:
            live: Redraw a status line, if stderr is a terminal.

        Raises:
            ParamserverError: No trial succeeded, or an error ended the search.
            KernelError: No device matches.
        """
        if self._prepared is None:
            raise ValueError("create or resume the search first")
        settings, variants = self._prepared
        journal = self._journal
        metric = settings.metric
        maximize = variants.maximize
        self.result.metric = metric
        self.result.keys = list(settings.space)
        self._announce(settings, variants)
        display = Display(settings.trials, metric, maximize=maximize, live=live)
        runner = SearchRunner(settings, variants, journal, display, self._parallel, self._keep)
        try:
            with record_error(self.result):
                runner.run()
                trials = ranked(journal.trials.values(), maximize=maximize)
                self.result.status = "done" if self._ended == settings.trials else "stopped"
                if self.result.status == "done" and trials[0].status != "done":
                    raise ParamserverError(
                        f"every trial failed; trial 1: {journal.trials[1].error}"
                    )
        finally:
            self.signals = runner.signals
            if self.result.output is not None:
                self._write_results(settings, variants)

    @property
    def _ended(self) -> int:
        return sum(trial.status != "unfinished" for trial in self._journal.trials.values())

    def _keep(self) -> None:
        if self.result.output is None:
            self.lock.keep()
            self.result.output = str(self.directory)
            with contextlib.suppress(OSError):  # it would hide that the search was killed
                (self.directory / RESULT_FILE).unlink()

    def _announce(self, settings: Settings, variants: TrialRecipes) -> None:
        recipe = variants.recipe
        echo(str(variants.dataset))
        echo(
            f"{settings.sampler} search in {self.directory}: {pluralize(settings.trials, 'trial')}"
            + (f" ({self._ended} finished)" if self._ended else "")
            + f", {self._parallel} at a time, ranked by validation {settings.metric}"
            + (", with pruning" if settings.prune else "")
        )
        dense_only = find_dense_only_keys(recipe.model, settings.space)
        self.result.warnings = [f"--over {line}" for line in dense_only]
        for line in self.result.warnings:  # now, while the user can still save the time
            echo(line)
        if recipe.consistency != "bsp":
            echo(f"{recipe.consistency} depends on timing, so a recipe's score varies between runs")

    def _write_results(self, settings: Settings, variants: TrialRecipes) -> None:
        result = self.result
        recipe = variants.recipe
        trials = ranked(self._journal.trials.values(), maximize=variants.maximize)
        result.trials = list(map(row_of, trials))
        result.warnings += find_idle_keys(trials, settings.space)
        if self._ended < settings.trials:
            words = ["paramserver", "search", "--resume", str(self.directory)]
            words += ["--parallel", str(self._parallel), *count_options(recipe.cluster)]
            result.resume = shlex.join([*words, *resume_options(recipe)])
        try:
            if trials:
                result.table_file = self._write(TABLE_FILE, format_csv(result).encode())
            if trials and trials[0].status == "done":
                self._write_best(trials[0], variants)
                plot = draw_plot(
                    trials, settings.space, settings.metric, recipe.early_stopping.metric
                )
                result.plot_file = self._write(PLOT_FILE, plot)
            self._write(RESULT_FILE, result.to_json().encode() + b"\n")
        except NotReady as error:
            if result.status == "done":
                raise
            echo(str(error))

    def _write_best(self, best: Trial, variants: TrialRecipes) -> None:
        result = self.result
        model = self.directory / BEST_FILE
        result.best = row_of(best)
        result.test_metrics = best.test
        recipe, _ = variants.build(best.params)
        result.settings = recipe.dump()
        document = recipe.dump_for_file()
        document.pop("launch", None)  # the recipe gives the same model wherever it runs
        header = f"# Trial {best.number}: validation {result.metric} {format_score(best.score)}.\n"
        result.recipe_file = self._write(BEST_RECIPE_FILE, (header + to_toml(document)).encode())
        source = trial_directory(self.directory, best.number) / MODEL_FILE
        if not source.exists():
            echo(f"{source} is gone: `paramserver train {result.recipe_file}` trains it again")
            return
        model.unlink(missing_ok=True)
        link(source, model)
        result.model_file = str(model)

    def _write(self, name: str, content: bytes) -> str:
        write_atomic(self.directory / name, content)
        return str(self.directory / name)


@contextlib.contextmanager
def record_error(result: SearchResult) -> Iterator[None]:
    """Mark a search's ``result`` as failed if the block fails, or as stopped if a signal ends it.

    Only `ParamserverError` and `KernelError` are recorded as failures. Every exception is re-raised.
    """
    try:
        yield
    except (ParamserverError, KernelError) as error:
        result.status = "failed"
        result.error = str(error)
        raise
    except Interrupted:
        result.status = "stopped"
        raise


def _check_recipe(recipe: Recipe, space: Space, metric: str | None) -> None:
    if recipe.cluster.zookeeper.address is not None:
        raise UserError(
            "cluster.zookeeper.address: each trial of a search starts its own peers: remove the key"
        )
    check_keys(recipe, space, metric)
