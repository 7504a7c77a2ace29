"""Runs in object stores. The driver works in a local directory, and copies it in the background.

    run.json                        the index and the lock; see `index`
    checkpoints/NAME.DRIVER/        a checkpoint; see `parts`
    model.safetensors, …            the run's other files, as ordinary objects

Only the index makes a checkpoint visible, and only the driver that holds the lock can change it.

`uploader` decides what to copy and when. Start reading there.
"""
