"""Turns the files that appear in a folder, or under a prefix of an object store, into datasets.

This is the data of ``paramserver train --follow``. `nodes.builtin.driver.feed` puts the parts together.

    config     the recipe's `follow` section
    folder     lists and reads the files, and decides when one is finished
    file_log   records the order of the files before they are learned
    reading    fits the preprocessing to the first file, and applies it to every file
"""
