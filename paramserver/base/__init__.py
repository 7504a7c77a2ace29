"""Small building blocks that every other package may import.

These modules import nothing from the project but `paramserver.errors` and each other. They contain no
protocol and no configuration key. Each stands alone; `timing` is the one to read first.

    timing            the timeouts and intervals of all protocols, and how they relate
    clock             a clock that leaves out the pauses of this process
    waiting, loop     backoff, conditions and task cancellation; running the event loop
    identity          the names and incarnations of peers
    hosts             DNS lookups and TCP connections
    files             atomic writes, and reads that cannot hang on special files
    arrays, spans     aligned float32 arrays; half-open ranges of indices
    histogram         a histogram of integers in bounded memory
    wording           formatting of text for users, and output to stderr
    line_writer       console output that never blocks
    json_documents    JSON encoding of status documents
    extras            imports of optional dependencies
    package_names     checks that ``import nodes`` finds this project's package
    spark_errors      shortens Spark's stack traces to one line
"""
