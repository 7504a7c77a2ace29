"""The Python API for training built-in models. Like the commands, it calls `nodes.builtin.driver`.

Start reading at `library`.

    library        `paramserver.train`, `paramserver.Runner` and `paramserver.evaluate`
    in_process     trains on one peer in the calling process, for scikit-learn
    arguments      turns the arguments of those functions into a recipe
    notebook       shows their messages and results, also in Jupyter
"""
