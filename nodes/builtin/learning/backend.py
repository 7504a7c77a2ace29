"""The `Backend` of the built-in models: an OpenCL or NumPy engine that runs recipes."""

from __future__ import annotations

import logging
from dataclasses import dataclass, field

from nodes.builtin.data import Dataset
from nodes.builtin.data.images.augmentation import with_augmentation
from nodes.builtin.data.remote.shared_cache import SharedCache
from nodes.builtin.learning.class_weights import resolve_class_weights
from nodes.builtin.learning.compute import ModelCompute
from nodes.builtin.learning.options import GradientClip
from nodes.builtin.learning.smoke_test import choose_device
from nodes.builtin.learning.sparse_compute import SparseModelCompute
from nodes.builtin.models.pretraining.plan import Pretraining
from nodes.builtin.recipe.config import Recipe
from paramserver.config import (
    DeviceConfig,
    TableRunSpec,
    optimizer_spec,
    parse_strict,
)
from paramserver.errors import ConfigurationError
from paramserver.training import BlobFetcher, Compute, ReportActivity
from paramserver_kernels.device.selection import select_device
from paramserver_kernels.engine.device_info import DeviceInfo
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.factory import open_engine

log = logging.getLogger(__name__)


@dataclass(slots=True)
class RecipeBackend:
    """Builds a recipe's model on one device.

    This class implements `paramserver.training.task.Backend`.

    Attributes:
        config: Which device to use, and its limits.
        shared_cache: This machine's ``cluster.shared_cache`` setting, or None to use the run's setting.
        on_progress: Called with a message about each slow stage of opening the device.
        dataset: The run's data, if the driver is in this process and has opened it.
        device: The device's display name.
        kind: Identifies devices that compute bit-identical results.
    """

    config: DeviceConfig
    shared_cache: str | None = None
    on_progress: ReportActivity = log.info
    dataset: Dataset | None = None
    device: str = field(default="unknown device", init=False)
    kind: str = field(default="", init=False)
    _engine: Engine | None = field(default=None, init=False, repr=False)
    _needs_smoke_test: bool = field(default=False, init=False)

    def open(self) -> None:
        """Select the device, and compile its matrix multiplication kernels if it is a CPU.

        Any other device is opened by `build`, after its smoke test with the run's model.

        Raises:
            DeviceError: No device matches the configuration, or the device fails its self-test.
        """
        info = select_device(self.config.select, self.config.target_cpu, self.on_progress)
        # known before the slow compilation
        self.device = info.label
        self.kind = info.kind
        self._needs_smoke_test = not info.is_host
        if info.is_host:
            self._use(info)

    def _use(self, info: DeviceInfo) -> None:
        """Open an engine on a device, unless the previous run used the same device."""
        if self._engine is None or self._engine.info != info:
            config = self.config
            self.device = info.label
            self.kind = info.kind
            self._engine = open_engine(
                info.selector, config.memory, autotune=config.tune, on_progress=self.on_progress
            )

    def build(
        self, spec: TableRunSpec, report: ReportActivity, blobs: BlobFetcher
    ) -> tuple[Compute, str]:
        """Open the run's data and allocate its model on the device; see `Backend.build`."""
        recipe = parse_strict(Recipe, spec.recipe)
        train = recipe.train
        fingerprint = spec.data_fingerprint
        location = self.shared_cache or recipe.cluster.shared_cache
        shared = SharedCache(location, fingerprint) if location is not None else None

        def fetch(digest: str) -> bytes:
            content = shared.fetch(digest, blobs.record_progress) if shared is not None else None
            return content if content is not None else bytes(blobs.fetch(digest))

        report("loading data")
        dataset = Dataset.open(fingerprint, fetch) if self.dataset is None else self.dataset
        report("building the model")
        pretraining = Pretraining(recipe.model, recipe.pretrain, dataset)
        model = pretraining.model
        if model.size != spec.table.size:
            raise ConfigurationError(
                f"the recipe's model has {model.size:,} weights, the run's table {spec.table.size:,}"
            )
        if self._needs_smoke_test:
            report("trying the device")
            self._use(choose_device(self.config, recipe, dataset, self.on_progress))
        assert self._engine is not None
        microbatch = -(-spec.batch_size * spec.local_steps // spec.table.microbatches)
        compute = (SparseModelCompute if model.sparse_tables else ModelCompute)(
            self._engine,
            model,
            with_augmentation(dataset, recipe.data.augment),
            seed=spec.seed,
            max_batch=min(-(-microbatch // spec.local_steps), spec.examples),
            gradient_chunks=train.gradient_chunks,
            splits_to_fit=spec.elastic_microbatches,
            clip=None
            if spec.table.optimizer.clips
            else GradientClip(train.clip_value, train.clip_norm),
            local=None if spec.local_optimizer is None else optimizer_spec(spec.local_optimizer),
            pretraining=pretraining,
            class_weights=resolve_class_weights(train.class_weights, dataset),
            has_second_core=self._engine.info.compute_units > 1,
        )
        return compute, fingerprint
