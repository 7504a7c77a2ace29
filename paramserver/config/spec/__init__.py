"""The specifications of tables and runs, and the arithmetic on which all peers must agree.

Everything here is a value or a pure function, so clients, shards and the scheduler derive the same
slices, schedules and order of sums. The optimizers themselves run in `paramserver.shard`.

    table        a table and its optimizer; start reading here
    rows         sparse tables, the keys of their ids, and blocks of rows
    run          a training run and its phases
    metrics      the names of metrics, and how many a run reports
    rates        learning rate and momentum schedules
    shapes       the shapes of the arrays in a dense table
    dtypes       how a versioned table packs arrays of different dtypes
    slicing      how a table is divided into slices
    window       the examples and microbatches of consecutive BSP steps
    reduction    the fixed order in which a step's microbatches are summed
    clipping     clipping of a gradient by its global norm
    models       the base class of specifications
"""
