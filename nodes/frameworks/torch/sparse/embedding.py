"""Embedding modules whose rows are in a sparse table on the shards."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Self

import torch
from pydantic import ValidationError
from torch.autograd.function import once_differentiable
from torch.nn import functional

from nodes.frameworks.torch import internals
from nodes.frameworks.torch.sparse.row_sources import RowSource, RunRows, StoredRows, TableRows
from paramserver.base import Floats
from paramserver.config import RowsSpec, SparseOptimizer, format_spec_error, ids_of
from paramserver.errors import UserError

if TYPE_CHECKING:
    from paramserver.client import SyncSparseTable

ROW_OPTIONS = ("init_scale", "admit_after", "max_candidates", "expire_after")
NEUTRAL_OPTIONS = {"max_norm": None, "norm_type": 2.0, "scale_grad_by_freq": False}
"""The options of ``torch.nn.Embedding`` that are not implemented, with the values that disable them."""
MODES = ("sum", "mean", "max")


class _Rows(torch.autograd.Function):
    """An autograd function that puts pulled rows into the graph.

    Its backward pass hands their gradient to a callback. The rows are not a parameter. The function
    takes the module's ``anchor`` parameter as an input, so that autograd calls its backward pass.
    """

    @staticmethod
    def forward(ctx: Any, anchor: Any, rows: Floats, backward: Callable[[Floats], None]) -> Any:
        ctx.receive = backward
        return torch.from_numpy(rows).to(anchor)

    @staticmethod
    @once_differentiable  # type: ignore[untyped-decorator]
    def backward(ctx: Any, gradient: Any) -> Any:
        ctx.receive(gradient.to("cpu", torch.float32).contiguous().numpy())
        return gradient.new_zeros(0), None, None


class RowModule(torch.nn.Module):
    """The base class of `Embedding` and `EmbeddingBag`. `Embedding` describes the arguments.

    Attributes:
        embedding_dim: The number of weights in a row.
        padding_idx: The id that has no row, or None.
        spec: The sparse table's settings. A run derives its seed from the module's name.
        anchor: An empty parameter that stands for the rows in ``parameters()``. It has the device
            and the type of the output, and ``requires_grad_(False)`` freezes the rows.
        source: The object from which the module currently reads its rows.
    """

    def __init__(
        self,
        embedding_dim: int,
        *positional: object,
        optimizer: SparseOptimizer | None = None,
        padding_idx: int | None = None,
        device: Any = None,
        dtype: torch.dtype | None = None,
        **options: Any,
    ) -> None:
        super().__init__()
        name = type(self).__name__
        if positional or "num_embeddings" in options:
            raise UserError(
                f"{name} has no num_embeddings, because any int64 is an id: write "
                f"{name}(embedding_dim, optimizer=…), with the other arguments by name"
            )
        if not isinstance(optimizer, SparseOptimizer):
            raise UserError(
                f"{name} needs its own optimizer, which runs on the shards: pass, for example, "
                'optimizer=paramserver.SparseOptimizer(name="adagrad", learning_rate=0.1)'
            )
        options.pop("sparse", None)  # the gradient is always sparse
        for key in [key for key in options if key not in ROW_OPTIONS]:
            if key not in NEUTRAL_OPTIONS or options.pop(key) != NEUTRAL_OPTIONS[key]:
                raise UserError(f"{name}({key}=…) is not supported: remove {key}")
        if padding_idx is not None and not (
            isinstance(padding_idx, int) and -(1 << 63) <= padding_idx < 1 << 63
        ):
            raise UserError(f"{name}: padding_idx must be an int64, not {padding_idx!r}")
        try:
            self.spec = RowsSpec(dim=embedding_dim, optimizer=optimizer, **options)
        except ValidationError as error:
            raise UserError(f"{name}: {format_spec_error(error, RowsSpec)}") from None
        self.embedding_dim = embedding_dim
        self.padding_idx = padding_idx
        self.anchor = torch.nn.Parameter(torch.zeros(0, device=device, dtype=dtype))
        self.source: RowSource = StoredRows.empty(embedding_dim)
        self._missed_rows = False

    @classmethod
    def from_table(cls, table: SyncSparseTable, **options: Any) -> Self:
        """Create a module over a sparse table of `paramserver.connect_sync`, for your own loop.

        Each call pulls its rows, and each backward pass pushes their gradient, so the table's
        optimizer takes its step during ``loss.backward()``. The state dict has no rows.

        Args:
            table: A table without ``microbatches``.
            **options: The module's arguments, other than the table's own settings.

        Raises:
            UserError: An option is one of the table's settings.
        """
        if fixed := options.keys() & {"optimizer", *ROW_OPTIONS}:
            raise UserError(f"{min(fixed)} is a setting of the table: pass it when creating that")
        module = cls(table.dim, optimizer=table.spec.optimizer, **options)
        module.spec = table.spec
        module.source = TableRows(table)
        return module

    def rows(self) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the ids, int64 [n], and their rows, float32 [n, dim], in arbitrary order.

        The rows of a run are downloaded from the shards. Loaded rows are not copied.

        Raises:
            UserError: The module is `from_table`.
        """
        source = self.source.download() if isinstance(self.source, RunRows) else self.source
        if not isinstance(source, StoredRows):
            raise UserError("rows() is not available in a module that is from_table()")
        return torch.from_numpy(ids_of(source.unsigned_keys)), source.weights

    def attach(self, source: RowSource) -> None:
        """Make this module look up its embedding rows in ``source`` from now on.

        Raises:
            UserError: A run trains the module, whose model file would then have other rows.
        """
        if isinstance(self.source, RunRows):
            raise UserError(
                f"cannot load rows into an {type(self).__name__} that a run trains: load them into a "
                "new instance of the model"
            )
        self.source = source
        self._missed_rows = False

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _gather(self, ids: Any) -> tuple[torch.Tensor, torch.Tensor, int | None]:
        """Look up the rows of the distinct values in ``ids``.

        Returns:
            The index of each id's row in a matrix, that matrix, and the index of the matrix's zero row
            for ``padding_idx``. The zero row's index is None if ``ids`` contains no padding.
        """
        name = type(self).__name__
        if not torch.is_tensor(ids) or ids.dtype not in (torch.int32, torch.int64) or ids.is_nested:
            found = type(ids).__name__ if not torch.is_tensor(ids) else ids.dtype
            raise UserError(f"{name} needs a plain tensor of int64 or int32 ids, not {found}")
        if torch.jit.is_tracing():
            raise UserError(f"{name} cannot be traced: the trace would keep only one batch's rows")
        if self._missed_rows:
            warnings.warn(
                f"load_state_dict() found no rows for this {name}, which keeps its earlier ones, or "
                "returns zeros: load a run's model file with paramserver.torch.load_model()",
                stacklevel=2,
            )
        distinct, positions = torch.unique(ids.long(), return_inverse=True)
        distinct = distinct.cpu()
        padding = None
        if self.padding_idx is not None:
            is_padding = distinct == self.padding_idx
            if is_padding.any():
                distinct = distinct[~is_padding]
                padding = int(is_padding.nonzero())
        lookup = self.source.read(distinct.numpy(), self)
        rows = _Rows.apply(self.anchor, *lookup)
        if padding is not None:
            rows = torch.cat(
                [rows[:padding], rows.new_zeros(1, self.embedding_dim), rows[padding:]]
            )
        return positions.to(rows.device), rows, padding

    def register_parameter(self, name: str, param: torch.nn.Parameter | None) -> None:
        """Register a parameter, but reject one named ``weight``, because the module would ignore it."""
        if name == "weight":
            raise UserError(
                f"{type(self).__name__} has no weight to set or to tie: to share rows, use the same "
                "module in both places"
            )
        super().register_parameter(name, param)

    def _save_to_state_dict(self, destination: Any, prefix: str, keep_vars: bool) -> None:
        super()._save_to_state_dict(destination, prefix, keep_vars)
        destination.update({prefix + name: one for name, one in self.source.tensors().items()})

    def _load_from_state_dict(self, state_dict: Any, prefix: str, *arguments: Any) -> None:
        _, _, missing, _, errors = arguments
        names = [prefix + name for name in self.source.tensors()]
        others = {name: value for name, value in state_dict.items() if name not in names}
        super()._load_from_state_dict(others, prefix, *arguments)
        if absent := [name for name in names if name not in state_dict]:
            missing += absent
            self._missed_rows = not any(map(len, self.source.tensors().values()))
        elif names:
            keys, weights = map(state_dict.get, names)
            try:
                self.attach(StoredRows.of_state(keys, weights, self.embedding_dim))
            except ValueError as error:
                errors.append(f"{prefix}{error}")

    def extra_repr(self) -> str:
        """Return the width and the optimizer's name."""
        padding = "" if self.padding_idx is None else f", padding_idx={self.padding_idx}"
        return f"{self.embedding_dim}, optimizer={self.spec.optimizer.name!r}{padding}"


class Embedding(RowModule):
    """An embedding like ``torch.nn.Embedding``, whose rows are on the shards. Any int64 is a valid id.

    A worker holds only the rows of its microbatch. An id gets a row when it is first trained. Outside
    the loop over microbatches, an id without a row reads as zeros.

    Args:
        embedding_dim (int): The number of weights in a row.
        optimizer (SparseOptimizer): Updates the rows. The model's own optimizer, its scheduler and
            gradient clipping apply only to the other parameters.
        padding_idx (int | None): An id that reads as zeros, and never gets a row. A negative value is
            an ordinary id, not an index from the end.
        device (torch.device | None): The device of the output.
        dtype (torch.dtype | None): The type of the output. The rows are always float32.

    Keyword Args:
        init_scale (float): The weights of a new row are drawn uniformly from
            ``[-init_scale, init_scale]``. Defaults to 0.01.
        admit_after (int): The number of steps that must contain an id before it gets a row.
        max_candidates (int): The number of ids that are counted while they await admission.
        expire_after (int | None): The number of steps without its id after which a row is deleted.

    Raises:
        UserError: An argument is invalid, or is not supported, such as ``max_norm``.

    Example:
        ```python
        adagrad = paramserver.SparseOptimizer(name="adagrad", learning_rate=0.1)
        users = paramserver.torch.Embedding(16, optimizer=adagrad)
        ```
    """

    def forward(self, input: torch.Tensor) -> torch.Tensor:
        """Return the rows, ``[*, embedding_dim]``, of int64 or int32 ids of any shape ``[*]``."""
        positions, rows, _ = self._gather(input)
        return functional.embedding(positions, rows)


class EmbeddingBag(RowModule):
    """Reduces bags of rows like ``torch.nn.EmbeddingBag``, but with the rows on the shards.

    The module also takes all arguments of `Embedding`.

    Args:
        embedding_dim: The number of weights in a row.
        mode: "sum", "mean" or "max". The ``padding_idx`` is left out of its bag.
        include_last_offset: If True, ``offsets`` ends with the length of the input.
    """

    def __init__(
        self,
        embedding_dim: int,
        *positional: object,
        mode: str = "mean",
        include_last_offset: bool = False,
        **options: Any,
    ) -> None:
        super().__init__(embedding_dim, *positional, **options)
        if mode not in MODES:
            raise UserError(f'EmbeddingBag: mode must be "sum", "mean" or "max", not {mode!r}')
        self.mode = mode
        self.include_last_offset = include_last_offset

    def forward(
        self,
        input: torch.Tensor,
        offsets: torch.Tensor | None = None,
        per_sample_weights: torch.Tensor | None = None,
    ) -> torch.Tensor:
        """Return the reduced rows of each bag, [bags, embedding_dim].

        Args:
            input: int64 or int32 ids: [bags, length], or [n] with ``offsets``.
            offsets: The start of each bag in a one-dimensional ``input``.
            per_sample_weights: A factor for each id, of the shape of ``input``; only for "sum".
        """
        positions, rows, padding = self._gather(input)
        return functional.embedding_bag(
            positions,
            rows,
            None if offsets is None else offsets.long(),
            mode=self.mode,
            per_sample_weights=per_sample_weights,
            include_last_offset=self.include_last_offset,
            padding_idx=padding,
        )

    def extra_repr(self) -> str:
        """Return the width, the optimizer's name and the mode."""
        return f"{super().extra_repr()}, mode={self.mode!r}"


def row_modules(model: torch.nn.Module) -> dict[str, RowModule]:
    """Return a model's embedding modules, keyed by the names of their sparse tables.

    A module that occurs several times in the model is returned only once.
    """
    return {
        internals.plain_name(path) or "embedding": module
        for path, module in model.named_modules()
        if isinstance(module, RowModule)
    }
