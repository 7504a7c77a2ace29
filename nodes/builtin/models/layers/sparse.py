"""Layers that read an example's ids, and whose weights are the rows of a sparse table."""

from __future__ import annotations

from dataclasses import dataclass

from nodes.builtin.models.layers.interface import (
    BaseLayer,
    InputGrads,
    LayerContext,
    Shape,
    Weight,
    only_grad,
)
from paramserver.config import RowsSpec
from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.ops import sparse


@dataclass(frozen=True)
class SparseLayer(BaseLayer):
    """The base class of the layers that read an example's ids and their rows in a sparse table.

    Such a layer has no input arrays. It finds the ids and the rows in `LayerContext.rows`.

    Attributes:
        table: The name of its sparse table.
        spec: The table's row width, optimizer and limits. `Model.row_specs` sets its seed for a run.
    """

    table: str
    spec: RowsSpec


@dataclass(frozen=True)
class SparseBag(SparseLayer):
    """An embedding bag, which computes the weighted sum of the table rows of an example's ids.

    If the rows also have factors, the layer is a factorization machine (Rendle 2010).

    Attributes:
        bag: The number of units and factors, and the pooling.
        width: The number of output columns. If it exceeds the number of units, the first columns are
            zero.
        bias: Whether a dense bias is added.
    """

    bag: sparse.BagSpec
    width: int
    bias: bool

    @property
    def outputs(self) -> Shape:
        """The output shape: [width]."""
        return (self.width,)

    @property
    def weights(self) -> tuple[Weight, ...]:
        """The dense parameters, which are `bias` [units] if the layer has a bias."""
        return (Weight("bias", (self.bag.units,)),) if self.bias else ()

    def saved_size(self, rows: int) -> int:
        """Return the size of each example's sums of factors, which the backward pass needs."""
        return rows * self.bag.units * self.bag.rank

    def _sums(self, ctx: LayerContext) -> Array | None:
        shape = (ctx.out.shape[0], self.bag.units * self.bag.rank)
        return ctx.saved.view(0, shape) if self.bag.rank else None

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue the weighted sum of each example's rows, with any interactions and bias."""
        bags, table, _ = ctx.rows[self.table]
        bias = ctx.weights[0] if self.bias else None
        sparse.embedding_bag(
            ctx.engine, self.bag, bags, table, ctx.out, bias=bias, sums=self._sums(ctx)
        )

    def backward(self, ctx: LayerContext, grad_output: Array, grad_inputs: InputGrads) -> None:
        """Enqueue the gradients with respect to the rows and the bias."""
        bags, table, grad_table = ctx.rows[self.table]
        assert grad_table is not None
        sparse.embedding_bag_gradient(
            *(ctx.engine, self.bag, bags, table, grad_output, grad_table),
            grad_bias=ctx.grad_weights[0] if ctx.grad_weights else None,
            sums=self._sums(ctx),
        )


@dataclass(frozen=True)
class SparseEmbedding(SparseLayer):
    """Looks up the table rows of an example's first `length` ids, each scaled by the id's value.

    If the example has fewer ids, the rest of the output is zero.
    """

    length: int

    @property
    def outputs(self) -> Shape:
        """The output shape: [length, units]."""
        return (self.length, self.spec.dim)

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue the lookup."""
        bags, table, _ = ctx.rows[self.table]
        sparse.sparse_embedding(ctx.engine, bags, table, ctx.out)

    def backward(self, ctx: LayerContext, grad_output: Array, grad_inputs: InputGrads) -> None:
        """Enqueue the gradient with respect to the rows."""
        bags, _, grad_table = ctx.rows[self.table]
        assert grad_table is not None
        sparse.sparse_embedding_gradient(ctx.engine, bags, grad_output, grad_table)


@dataclass(frozen=True)
class Interactions(BaseLayer):
    """Computes the pairwise interactions of a factorization machine from embeddings.

    The input has the shape [fields, units, rank]. For each unit, the output is the sum of the dot
    products of all pairs of fields.

    Attributes:
        width: The number of output columns. If it exceeds the number of units, the first columns are
            zero.
    """

    width: int

    @property
    def outputs(self) -> Shape:
        """The output shape: [width]."""
        return (self.width,)

    def forward(self, ctx: LayerContext) -> None:
        """Enqueue the sum of the dot products of all pairs of fields."""
        sparse.interactions(ctx.engine, ctx.inputs[0], ctx.out)

    def backward(self, ctx: LayerContext, grad_output: Array, grad_inputs: InputGrads) -> None:
        """Enqueue the gradient with respect to the embeddings."""
        grad_input = only_grad(grad_inputs)
        sparse.interactions_gradient(ctx.engine, ctx.inputs[0], grad_output, grad_input.out)
