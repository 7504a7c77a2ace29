"""The interface between distributed training and a model with its data.

The driver and the worker loop see a model as one flat float32 vector, and a dataset as a number of
examples. A kind of model plugs in by implementing three protocols:

- `Task`, on the driver: describes the run, and saves model files. If the run has sparse
  tables, it may also be a `SparseTask`.
- `Backend`, on each worker: owns the device, and builds a `Compute` for each run.
- `Compute`, on each worker: computes gradients and evaluates. If the run has sparse tables, it is
  also a `SparseCompute`. If the run takes local steps, it is also a `LocalCompute`.

Data travels as blobs, immutable files named by content hash: `Task.blobs` offers them, and each
worker downloads those that it needs with a `BlobFetcher`.

The built-in OpenCL models are `nodes.builtin.driver.task.RecipeTask`,
`nodes.builtin.learning.backend.RecipeBackend` and `nodes.builtin.learning.compute.ModelCompute`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, Protocol, runtime_checkable

from paramserver.base import Floats, Span
from paramserver.client import StepClip
from paramserver.config import Ids, RunSpec, ScriptRunSpec, TableRunSpec
from paramserver.scheduler import Split
from paramserver_kernels.codec import CodecRunner

if TYPE_CHECKING:  # slow to import, and models import this module
    from paramserver.checkpoint import Checkpoint
    from paramserver.training.context import PeerContext


MAX_PROBED_PARAMETERS = 1 << 22
"""Larger models are not evaluated on the driver, because that would take seconds."""

ReportActivity = Callable[[str], None]
"""Callback that takes what a preparing worker is doing, such as "loading data"."""


class Transfers(Protocol):
    """The transfers that go on while an `OverlapCompute` computes a gradient.

    Both methods are called from the compute thread, with a range of the table's elements.
    """

    def wait_for_weights(self, start: int, stop: int) -> None:
        """Block until the elements ``[start, stop)`` of the call's ``weights`` have arrived.

        If the worker has abandoned the microbatch, this method returns at once. The weights are then
        arbitrary numbers, and the worker discards the call's result.
        """

    def gradient_ready(self, start: int, stop: int) -> None:
        """Announce that the elements ``[start, stop)`` of ``out`` are final, so that they can be sent.

        The elements need not have been checked for NaN and infinity.
        """


class MicrobatchInfo(NamedTuple):
    """The position of a microbatch within its BSP step.

    Attributes:
        step: Index of the step.
        microbatch: Index of the microbatch within the step, from 0.
        microbatches: Number of microbatches in the step.
        examples: Number of examples in the whole step.
        discarded: True if the microbatch only measures the worker's speed, or tests its device. Its
            weights may be from another step, and it must have no side effects.
        assigned: This worker's ranges ``(start, stop)`` of microbatches in the step. They rarely
            change from one step to the next, so they tell which data to prefetch.
        transfers: Given only to an `OverlapCompute`, and only if the shards are on other hosts.
        subtree: The microbatches, this one included, whose gradients a `SummingCompute` adds up. It is
            None if the microbatch's gradient is wanted by itself.
    """

    step: int = 0
    microbatch: int = 0
    microbatches: int = 1
    examples: int = 0
    discarded: bool = False
    assigned: tuple[tuple[int, int], ...] = ()
    transfers: Transfers | None = None
    subtree: Span | None = None


FULL_BATCH = MicrobatchInfo()
"""The `MicrobatchInfo` of a minibatch that is not split, as in SSP and ASP."""


class RowGradient(NamedTuple):
    """The gradient of some rows of a sparse table.

    The ``ids`` are int64 [n] and may repeat. The ``values`` are float32 [n, dim].
    """

    ids: Ids
    values: Floats


@dataclass(frozen=True, slots=True)
class StepResult:
    """The result of one minibatch, or of the minibatches of several local steps.

    Attributes:
        examples: Number of examples in the minibatches.
        sums: Metrics summed over the examples, by name: "loss" and whatever else the task
            measures, such as "accuracy" (the number of correct predictions). Runs report each sum
            divided by the summed ``weight``. `paramserver.config.spec.metrics.Sums` has the limits.
        finite: False if the loss, or the update to be pushed, contains NaN or infinity. The worker
            also checks the update, unless it comes from a `CheckedCompute`.
        measured: Task-defined statistics of test examples, passed to the driver unchanged.
        weight: The count of the items that the gradient and ``sums`` are summed over, such as the
            number of tokens; may be 0. None means ``examples``. A step's gradient is divided by its
            summed weight.
        rows: The gradient of each sparse table that has one, by name, summed like the dense gradient.
        norm: The Euclidean norm of the update to be pushed, if a `CheckedCompute` has measured it in
            host memory. A shard that reads this same memory then does not check it again.
        device_norm: That norm, if it was measured only in a device's own memory. Without either, the
            worker measures it.
        step_norms: The norm of the mean gradient of each local step, if the task measures it; see
            `LocalSteps.max_norm`.

    In training, ``weight`` requires BSP with an optimizer on the shards.
    """

    examples: int
    sums: Mapping[str, float]
    finite: bool = True
    measured: bytes = b""
    weight: float | None = None
    rows: Mapping[str, RowGradient] = field(default_factory=dict)
    norm: float | None = field(default=None, compare=False)
    device_norm: float | None = field(default=None, compare=False)
    step_norms: Sequence[float] = field(default=(), compare=False)

    def __add__(self, other: StepResult) -> StepResult:
        """Combine the results of two minibatches.

        Example counts, metric sums and loss weights are added, and the step norms are joined.
        """
        sums = dict(self.sums)
        for name, value in other.sums.items():
            sums[name] = sums.get(name, 0.0) + value
        weight = None
        if self.weight is not None or other.weight is not None:
            weight = sum(r.examples if r.weight is None else r.weight for r in (self, other))
        finite = self.finite and other.finite
        examples = self.examples + other.examples
        step_norms = (*self.step_norms, *other.step_norms)
        return StepResult(examples, sums, finite, weight=weight, step_norms=step_norms)


class Compute(Protocol):
    """The numerical work of one worker in one run.

    Every method blocks, and all are called from one thread. Examples are addressed by their position
    in the epoch's shuffled order, which must depend only on the run's seed and the epoch. ``weights``
    and ``out`` are float32 arrays of shape [table size]; ``weights=None`` means "unchanged since the
    previous call", which saves an upload to the device. If an array is passed again, its values may
    have changed. No method may modify ``weights``.
    """

    def release_buffers(self) -> None:
        """Drop all references to the ``weights`` and ``out`` arrays of earlier calls."""

    def initial_weights(self, seed: int) -> Floats:
        """Return the model's initial weights, shape [table size], as a function of ``seed``."""

    def gradient(
        self,
        weights: Floats | None,
        epoch: int,
        start: int,
        stop: int,
        out: Floats,
        info: MicrobatchInfo = FULL_BATCH,
    ) -> StepResult:
        """Compute the gradient summed over the examples at positions ``[start, stop)``.

        Args:
            weights: The weights at which to evaluate the gradient.
            epoch: Index of the epoch, from 0.
            start: First position in the epoch's order.
            stop: End position, exclusive. An empty range must give a zero gradient.
            out: Receives the gradient.
            info: The microbatch's position within its BSP step.

        Returns:
            The metrics summed over the examples.
        """

    def evaluate(
        self, weights: Floats | None, start: int, stop: int, split: Split = "test"
    ) -> StepResult:
        """Return the metrics summed over examples ``[start, stop)`` of the validation or test split."""


class OptimizerStep(NamedTuple):
    """The hyperparameters of one step of a worker's local optimizer.

    Attributes:
        rate: The learning rate.
        momentum: The scheduled momentum, or None for the optimizer's default.
        number: Counts the optimizer's steps, as Adam's bias correction needs. The optimizer's state
            must be zeroed before each step whose number is 1, and is kept otherwise.
        decay_rate: The learning rate for AdamW's weight decay, or None for ``rate``.
        clip: If given, it keeps the step's mean gradient from carrying the worker far from the others.
    """

    rate: float
    momentum: float | None
    number: int
    decay_rate: float | None = None
    clip: StepClip | None = None


class LocalSteps(NamedTuple):
    """Consecutive optimizer steps that a worker takes on its own copy of the weights.

    Attributes:
        epoch: Index of the epoch, from 0.
        batches: Positions of each step's minibatch in the epoch's order. There is at least one.
        optimizer_steps: The hyperparameters of each step.
        max_norm: If given, the steps end before the first whose mean gradient has a larger norm, or
            NaN. That step changes neither the weights nor the optimizer, and only its norm is in the
            result. A task that returns no `StepResult.step_norms` ignores this limit.
    """

    epoch: int
    batches: Sequence[Span]
    optimizer_steps: Sequence[OptimizerStep]
    max_norm: float | None = None


@runtime_checkable
class LocalCompute(Protocol):
    """A `Compute` that can take optimizer steps on the worker's own copy of the weights.

    The mode "delta" requires these methods. The copy is one float32 vector of the table's size, which
    is separate from the ``weights`` of `Compute`. It should stay on the device, because an asynchronous
    worker reads and writes only a fragment of it between two steps.
    """

    def write_weights(self, start: int, values: Floats) -> None:
        """Copy ``values``, float32 [n], to the elements of the worker's weights from ``start`` on."""

    def read_weights(self, start: int, out: Floats) -> None:
        """Copy the elements of the worker's weights from ``start`` on to ``out``, float32 [n]."""

    def train_locally(self, steps: LocalSteps) -> StepResult:
        """Update the worker's weights with one step of `TableRunSpec.local_optimizer` per minibatch.

        Args:
            steps: The minibatches and the hyperparameters.

        Returns:
            The metrics summed over the minibatches of the steps that were taken.
        """


class RowReader(Protocol):
    """A worker's access to the sparse tables, during `Compute.gradient` or `Compute.evaluate`."""

    def read(self, table: str, ids: Ids) -> Floats:
        """Return rows at the same version as the dense weights of the current call.

        This method blocks, and only one thread may call it at a time.

        In training, an id without a row reads as its initial value, or as zeros until it is admitted.
        In evaluation it reads as zeros. If the pull fails, all rows are zeros, and the worker discards
        the call's result.

        Args:
            table: The name of a sparse table.
            ids: int64 [n]; they may repeat. If this is the same array object that
                `SparseCompute.row_ids` returned, its rows have already been pulled.

        Returns:
            float32 [n, dim].
        """


class SparseCompute(Compute, Protocol):
    """The numerical work of a run with sparse tables. `gradient` returns `StepResult.rows`."""

    def use_rows(self, reader: RowReader) -> None:
        """Store the reader through which later calls read rows.

        The worker calls this method before the first computation, and again after it has rejoined.
        """

    def row_ids(
        self,
        split: Split | Literal["train"],
        epoch: int,
        start: int,
        stop: int,
        info: MicrobatchInfo,
    ) -> Mapping[str, Ids]:
        """Return the ids that the following `gradient` or `evaluate` will read, by sparse table.

        The worker pulls them all in one request per shard. Tables whose ids are not known in advance
        are left out. In evaluation, ``epoch`` is 0 and ``info`` is `FULL_BATCH`. In BSP, the worker
        calls this method during the previous step's push, and calls it again if the scheduler then
        assigns other examples to the worker.
        """


@runtime_checkable
class CheckedCompute(Protocol):
    """A `Compute` that checks its updates for NaN and infinity, so that the worker need not.

    Attributes:
        checks_finite: True promises that `StepResult.finite` is False whenever ``out`` contains NaN
            or infinity.
    """

    checks_finite: bool


@runtime_checkable
class OverlapCompute(Protocol):
    """A `Compute` that lets the worker receive weights and send the gradient while it computes.

    Attributes:
        overlaps_transfers: True promises three things about a call of `Compute.gradient` that has
            `MicrobatchInfo.transfers`. It reads no weight before it has waited for that weight. It does
            not change a part of ``out`` that it has announced. It has no effect on later calls, so the
            worker may discard its result.
    """

    overlaps_transfers: bool


@runtime_checkable
class SummingCompute(CheckedCompute, Protocol):
    """A `Compute` that adds up the gradients of BSP microbatches on its device, which saves transfers.

    The worker passes the microbatches of a `MicrobatchInfo.subtree` to `Compute.gradient` in order,
    with no other gradient in between. It may abandon a subtree after any microbatch. Only the call for
    the last microbatch writes or announces ``out``, which receives the subtree's sum. That sum must
    be bit-identical to one that the host adds in the order of `paramserver.config.spec.reduction`.
    Each call returns the metrics and rows of its own microbatch. The last also checks the sum for NaN
    and infinity.

    Attributes:
        max_subtree: The most microbatches that a subtree may have. With 1, the worker does all sums.
    """

    max_subtree: int


@runtime_checkable
class DeviceCompute(Protocol):
    """A `Compute` whose OpenCL device can compress updates. Other workers compress with NumPy."""

    def codec_runner(self) -> CodecRunner:
        """Return the `CodecRunner` that compresses updates on this device.

        This method is called on the event loop, so it must not block.
        """


class BlobFetcher(Protocol):
    """A worker's access to the blobs of one run. It works until the worker leaves that run.

    A worker that waits for a blob is not taken for hung as long as bytes keep arriving.
    """

    def fetch(self, digest: str) -> bytearray:
        """Download a blob from the driver and verify it. Blocks; thread-safe; caches nothing.

        Args:
            digest: A key of `Task.blobs`.

        Raises:
            BlobUnavailable: The run has no such blob, or the driver's copy is damaged.
            TryAgain: Nothing arrived for ``recovery_timeout`` seconds, or the run has ended.
        """

    def record_progress(self, size: int) -> None:
        """Report that ``size`` bytes have arrived from another source, such as an object store."""


class Backend(Protocol):
    """A worker's device, and the factory of its `Compute` objects.

    `open` and `build` block, may take minutes, and are called from the thread that later computes.
    """

    @property
    def device(self) -> str:
        """The device's display name."""

    @property
    def kind(self) -> str:
        """An identifier shared by all devices that compute bit-identical results; empty if unknown."""

    def open(self) -> None:
        """Initialize the device. Called once; an exception terminates the peer."""

    def build(
        self, spec: TableRunSpec, report: ReportActivity, blobs: BlobFetcher
    ) -> tuple[Compute, str]:
        """Load the data and build the model of a run.

        An exception excludes this worker from the run; the driver shows its message.

        Args:
            spec: The run; ``spec.recipe`` is the payload that `Task.spec` put there.
            report: Called at the start of each slow stage.
            blobs: Downloads the run's blobs. The `Compute` may keep it, to fetch them on demand.

        Returns:
            The compute object and the fingerprint of this worker's data.
        """


class SolverOutcome(NamedTuple):
    """The lowest objective a solver has reached, the mean loss there, and why it stopped."""

    objective: float | None = None
    loss: float | None = None
    stopped_because: str | None = None


class RunSolver(Protocol):
    """A batch optimizer, such as L-BFGS, that runs on the driver instead of on the shards.

    Attributes:
        outcome: The result so far.
        weights: The best weights, shape [table size], if the run ended during a line search and the
            table therefore holds a trial point; otherwise None.
    """

    outcome: SolverOutcome
    weights: Floats | None

    async def run(self) -> None:
        """Optimize until the run ends, and leave the best weights in the table."""

    def checkpoint_next(self, save: Callable[[], Awaitable[None]]) -> None:
        """Await ``save`` after the next iteration, while the solver's state is consistent."""

    def write_state(self, directory: Path) -> None:
        """Write the solver's state as files in ``directory``, which become part of a checkpoint."""


class BaseTask[S: RunSpec](Protocol):
    """What a run trains: a `Task` if the shards hold the weights, or else a `MemberTask`."""

    def spec(self, name: str, workers: int, microbatches: int | None) -> S:
        """Describe the run. A `Task` gives its table, optimizer, dataset sizes and data fingerprint.

        Args:
            name: The run's name.
            workers: Number of workers that the run starts with.
            microbatches: Microbatches per step in an earlier attempt, which must be kept; None
                for a new run.

        Raises:
            ConfigurationError: The task cannot be trained with these settings.
        """


class MemberTask(BaseTask[ScriptRunSpec], Protocol):
    """The interface through which the driver uses a script, whose workers each hold the whole state."""

    def export_model(self, state: Path, path: Path) -> None:
        """Write the model in the script's saved ``state`` to ``path``. This method may block.

        Raises:
            NotReady: The file cannot be written, for example because the disk is full.
        """


class Task(BaseTask[TableRunSpec], Protocol):
    """The interface through which a run's driver uses the model and the data that it trains.

    It inherits `BaseTask.spec`. All methods except `spec`, `blobs` and `solver` may block.
    """

    def blobs(self) -> Mapping[str, Path]:
        """Return the files that workers may download, by `paramserver.base.files.content_hash`.

        Each file has at most 1 GiB, and must stay in place until the run ends. Lookups happen in a
        thread, and may block to rebuild a file. Return an empty mapping if the workers have their own
        data.
        """

    def save(self, path: Path, weights: Floats, metadata: Mapping[str, str]) -> None:
        """Atomically write a model as a safetensors file whose header includes ``metadata``.

        Raises:
            NotReady: The file cannot be written, for example because the disk is full.
        """

    def has_diverged(self, weights: Floats) -> bool:
        """Return True if ``weights`` have diverged and must not replace a good checkpoint.

        This is called only for a table with at most `MAX_PROBED_PARAMETERS` weights.
        """

    def test_report(self, payloads: Sequence[bytes]) -> dict[str, Any]:
        """Merge the workers' test statistics into a JSON-serializable report.

        Args:
            payloads: The payload of each `StepResult` of the test pass, in order; may be empty.

        Raises:
            ParamserverError: The payloads are malformed or incomplete.
        """

    def solver(
        self, spec: TableRunSpec, peer: PeerContext, checkpoint: Checkpoint | None
    ) -> RunSolver | None:
        """Return the run's batch optimizer, restored from ``checkpoint``; None if it has none."""


@runtime_checkable
class SparseTask(Protocol):
    """A `Task` that needs the rows of its sparse tables to tell whether it has diverged."""

    def has_diverged_with_rows(self, weights: Floats, rows: RowReader) -> bool:
        """Return True if the model has diverged. The driver calls this instead of `Task.has_diverged`.

        ``rows`` returns zeros for unknown ids, as in an evaluation. It reads the newest rows, which may
        be newer than ``weights``.
        """
