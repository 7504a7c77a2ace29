"""Decides which workers a run sets aside as spares; see `docs/concepts/spares.md`.

    choice  searches for the workers with which a step would be shortest
    model   predicts the duration of a step from the measured workers and links

These modules know nothing about runs. `paramserver.scheduler.machine.spares` connects them to one.
"""
