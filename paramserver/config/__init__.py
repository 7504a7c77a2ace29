"""Configuration: what users set for a peer, and the specifications that peers exchange.

This package loads and validates settings but starts nothing. The keys of a recipe's data, model and
training are declared in `nodes`, which loads them with the functions here.

    sections          the keys ``cluster``, ``device`` and ``status``; start reading here
    launch            the keys ``launch``, for cluster managers
    loading           loads a configuration from a file, the environment and the command line
    layers            merges those sources, and remembers where each value came from
    fields            finds a model's field by its key, and parses text for that field
    documents         reads and writes TOML and JSON
    error_messages    words validation errors for users
    untrusted         validates documents that other processes wrote
    address           parses network addresses
    secrets           finds, creates and reads the cluster's secret
    spec/             the specifications of tables, optimizers and runs
"""
