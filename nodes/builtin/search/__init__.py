"""Hyperparameter search, which trains variants of one recipe and ranks them on validation data.

Each trial is an ordinary run of `nodes.builtin.driver`. Start reading at `session`, and then read
`runner`.

    library   `paramserver.search`
    session   creates or resumes a search, and writes its results
    runner    runs several trials at a time
    attempt   trains one trial on a thread
    space     parses the keys and values to search
    study     chooses the next point and prunes trials, with Optuna
    variants  builds each trial's recipe, and keeps the scores comparable
    ranking   the metric that ranks the trials
    records   the settings and the trials that a search stores
    journal   the file in which it stores them
    display   shows the progress
    report    the result, and its table
    plot      draws the trials' curves and scores
"""
