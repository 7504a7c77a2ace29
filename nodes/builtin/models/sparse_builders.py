"""The builder functions of the sparse layers, which read an example's ids."""

from __future__ import annotations

from nodes.builtin.models.graph import INPUT_VERTEX, LayerScope, VertexRef
from nodes.builtin.models.layer_config import LayerConfig
from nodes.builtin.models.layers.dense import Dense
from nodes.builtin.models.layers.merging import ElementwiseMerge
from nodes.builtin.models.layers.sparse import Interactions, SparseBag, SparseEmbedding
from nodes.builtin.models.layers.wrappers import WithoutWeights
from paramserver.config import MAX_DIM, MAX_SPARSE_TABLES, RowsSpec, SparseOptimizer
from paramserver_kernels.ops.sparse import BagSpec

DEFAULT_RANK = 8
EMBEDDING_INIT_SCALE = 0.01
WARM_START_INIT_SCALE = 1e-6
"""The scale of new rows in fine-tuning.

The old model reads an id without a row as zeros, so a new row must be too small to change a prediction.
It cannot be exactly zero, where neither a product of factors nor a ReLU has a gradient.
"""


def linear_model(scope: LayerScope, config: LayerConfig) -> VertexRef:
    """Add the vertices of a `sparse_linear` or `factorization_machine` layer, and return its output.

    The output is the sum of up to three parts. The first is computed from the layer's own sparse table.
    The second, if the layer has `inputs`, is the pairwise interactions of those embeddings. The third,
    if the data has dense features, is a linear function of them.
    """
    builder = scope.builder
    width = config.units or builder.output_units
    # The softmax of two logits depends only on their difference, so one weight per id suffices.
    units = 1 if config.units is None and builder.is_binary else width
    has_factors = config.type == "factorization_machine" and config.inputs is None
    bag = BagSpec(units, (config.rank or DEFAULT_RANK) if has_factors else 0)
    spec = _rows_spec(scope, config, bag.columns, EMBEDDING_INIT_SCALE if has_factors else 0.0)
    summands = [scope.add(SparseBag(scope.name, spec, bag, width, bias=True))]
    if config.inputs is not None:
        embeddings = scope.single_input()
        fields, size = scope.sequence_shape(embeddings, config.type)
        if size % units:
            raise scope.error(
                f"each of the {units} outputs needs its own factors, but the input has {size} per "
                f"field: set its units to a multiple of {units}"
            )
        factors = VertexRef(embeddings.vertex, (fields, units, size // units))
        summands.append(scope.add(Interactions(width), factors, suffix="interactions"))
    if builder.features:
        dense = WithoutWeights(Dense((builder.features,), width), frozenset({"bias"}))
        summands.append(
            scope.add(dense, VertexRef(INPUT_VERTEX, (builder.features,)), suffix="dense")
        )
    if len(summands) == 1:
        return summands[0]
    return scope.add(ElementwiseMerge((width,), "add"), *summands, suffix="sum")


def embedding_bag(scope: LayerScope, config: LayerConfig) -> VertexRef:
    """Add an `embedding_bag` layer, without its activation."""
    bag = BagSpec(config.units or 1, mean=config.pooling == "mean")
    spec = _rows_spec(scope, config, bag.columns, EMBEDDING_INIT_SCALE)
    return scope.add(SparseBag(scope.name, spec, bag, bag.units, bias=False))


def sparse_embedding(scope: LayerScope, config: LayerConfig) -> VertexRef:
    """Add a `sparse_embedding` layer."""
    spec = _rows_spec(scope, config, config.units or 1, EMBEDDING_INIT_SCALE)
    assert scope.builder.ids is not None
    length = config.length or scope.builder.ids.fields
    if length is None:
        raise scope.error(
            "length: missing: the examples differ in their number of ids, so set how many to keep"
        )
    return scope.add(SparseEmbedding(scope.name, spec, length))


def _rows_spec(scope: LayerScope, config: LayerConfig, dim: int, init_scale: float) -> RowsSpec:
    if scope.builder.ids is None:
        raise scope.error(
            f"{config.type} reads ids, but the data has none: use tabular data with data.sparse = true"
        )
    if dim > MAX_DIM:
        raise scope.error(f"a row would have {dim:,} weights, more than {MAX_DIM:,}")
    if sum(not vertex.sources for vertex in scope.builder.vertices) == MAX_SPARSE_TABLES:
        raise scope.error(f"a model can have at most {MAX_SPARSE_TABLES} sparse layers")
    if scope.frozen:  # keep the loaded rows; other ids read as zeros, as they do in inference
        return RowsSpec(dim=dim, optimizer=SparseOptimizer(name="sgd"), init_scale=0.0)
    if scope.builder.warm_start:
        init_scale = min(init_scale, WARM_START_INIT_SCALE)
    return config.rows_spec(dim, init_scale)
