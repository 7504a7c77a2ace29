"""Explains a run's speed with the model that also chooses its spares; see `scheduler.spares`.

    speed         says what each host adds, what limits a step, and which alternative would help most
    alternatives  lists the other settings that a run accepts, and what each would do to its steps

These are pure functions. `paramserver.scheduler.machine.explanation` applies them to a run.
"""
