"""Defines, loads and infers recipes. A recipe is the complete configuration of a built-in model's run.

This package does not train: `nodes.builtin.driver` does. The keys that scripts have too are defined in
`nodes.run.settings`. Start reading at `config`, and then read `loading`.

    config           the schema of a recipe, and the rules for combining its keys
    loading          reads a recipe, and applies the overrides of the environment and the command line
    auto             infers a recipe from a data file
    dense_defaults   the default model and training settings for rows of numbers
    sparse_defaults  the default model and training settings for examples with ids
    image_defaults   the default model and training settings for images
    bundled/         the recipes that ship with the package, as TOML files
"""
