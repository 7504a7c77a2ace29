"""Turns the files that appear in a folder, or under a prefix of an object store, into datasets.

This is the data of ``paramserver train --follow``. `nodes.builtin.driver.feed` puts the parts together.

    config     the recipe's `follow` section
    folder     lists and reads the files, and decides when one is finished
    commits    lists only the files that a Spark stream or a Delta table has committed
    delta      tells a Delta table's appends from its compactions and changes
    rewrites   notices that learned rows were written again
    file_log   records the order of the files before they are learned
    partitions tells the folders that are features from those that only order the files
    reading    fits the preprocessing to the first file, and applies it to every file
    unused     finds what that preprocessing cannot use in a file
    guard      decides whether a file's labels or scores are too unusual to be learned
    review     records those verdicts, and the user's reviews and rollbacks
"""
