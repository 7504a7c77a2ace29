"""Decides which workers a run sets aside as spares; see `docs/concepts/spares.md`.

    reasons    words the decisions for the user
    policy     decides when to try other workers, and whether to keep them
    choice     searches for the workers with which a step would be shortest
    estimates  corrects the model's predictions by the steps that were measured
    model      predicts the duration of a step from the measured workers and links
    timing     measures the duration of a step

These modules know nothing about runs. `paramserver.scheduler.machine.spare_review` applies them to one.
"""
