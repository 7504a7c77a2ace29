"""Explains a run's speed in one line: where the workers' time went, and which settings may help."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING

from paramserver.base.wording import pluralize
from paramserver.monitor.planning.local_steps import allowed_local_steps
from paramserver.scheduler.run_document import TimeBreakdownDocument, TimeDocument

if TYPE_CHECKING:  # slow to import, and `paramserver status` imports this module
    from nodes.builtin.recipe.config import Recipe

COMPUTE_BOUND = 0.7
"""The share of compute above which tuning the communication gains less than more workers do."""
UNEQUAL = 0.2
"""The share of its time that an unequal worker waits more, and computes less, than the busiest."""
MIN_PRESENCE = 0.25
"""A worker is compared only if it trained this fraction of the time of the longest-serving one."""
LARGE_MODEL = 2_000_000
"""Parameters from which a table has enough slices to spread over more shards."""
LOCAL_STEPS, DILOCO_STEPS = 10, 50
PLAN = "`paramserver plan` compares the modes on this cluster"


def explain_speed(
    time: TimeBreakdownDocument, recipe: Recipe, *, parameters: int, examples: int, local: bool
) -> str | None:
    """Name the main use of a run's time, with advice that is valid for its recipe.

    Args:
        time: How the workers spent their time.
        recipe: The run's settings.
        parameters: The size of the model.
        examples: The size of the training set.
        local: True if all peers share this machine, where more shards add no capacity.

    Returns:
        A line such as "62 % of the time went to the network: try a larger --batch-size", or None if
        no time was reported.
    """
    total = time["total"]
    if not _seconds(total):
        return None
    share = shares(total)
    longest = max(map(_seconds, time["workers"].values()), default=0.0)
    workers = [shares(x) for x in time["workers"].values() if _seconds(x) >= MIN_PRESENCE * longest]
    workers.sort(key=lambda worker: worker["compute"])
    if share["compute"] >= COMPUTE_BOUND:
        fixed = recipe.train.microbatches if recipe.consistency == "bsp" else None
        also = ", with more train.microbatches" if fixed and fixed <= len(workers) else ""
        advice = f"workers on more machines or GPUs should help{also}"
        return f"{_percent(share['compute'])} of the time went to compute: {advice}"
    shards = ["more shards"] if parameters >= LARGE_MODEL and not local else []
    minibatches = recipe.train.epochs * -(-examples // recipe.train.batch_size)
    steps = allowed_local_steps(minibatches, max(len(workers), 1))
    if recipe.mode == "diloco":
        # An exchange counts only while a worker has stopped for it, and includes the round's wait.
        use = f"{_percent(1 - share['compute'])} of the time went to the network and waiting"
        options = _for_diloco(recipe, steps, local=local)
    elif share["network"] >= share["waiting"]:
        use = f"{_percent(share['network'])} of the time went to the network"
        fewer = _local_steps(recipe) if local else _for_slow_links(recipe, steps)
        options = [*_larger_batch(recipe), *fewer, *shards]
    elif workers and _are_unequal(workers[0], workers[-1]):
        use = f"{_percent(share['waiting'])} of the time went to waiting, with unequal loads"
        options = _for_unequal_workers(recipe)
    else:
        use = f"{_percent(share['waiting'])} of the time went to waiting"
        options = [*_larger_batch(recipe), *_looser_consistency(recipe), *shards]
    line = f"{use}: try {', or '.join(options)}" if options else use
    # A worker also waits while a shard replicates, or receives the pushes of the others.
    return f"{line}; {PLAN}" if not local and _can_be_planned(recipe) else line


def explain_script_speed(
    time: TimeBreakdownDocument, microbatches: int | None, options: Sequence[str] = ()
) -> str | None:
    """Like `explain_speed`, for a run whose script decides the batch size.

    Args:
        time: How the workers spent their time.
        microbatches: The fixed number per step, or None if it grows with the workers.
        options: Ways to send less, besides a larger batch size.
    """
    if not _seconds(time["total"]):
        return None
    compute = shares(time["total"])["compute"]
    use = f"{_percent(compute)} of the time went to the script's loop"
    workers = len(time["workers"])
    if compute < COMPUTE_BOUND:
        advice = ", or ".join(["a larger batch size", *options])
        return f"{use}, the rest to the network and waiting: try {advice}"
    also = ", with more microbatches" if microbatches and microbatches <= workers else ""
    return f"{use}: workers on more machines or GPUs should help{also}"


def more_local_steps(current: int, allowed: Sequence[int]) -> list[str]:
    """Suggest about twice DiLoCo's ``current`` local steps, but only one of the ``allowed``."""
    if not (more := [n for n in allowed if n > current]):
        return []
    return [f"--set train.local_steps={next((n for n in more if n >= 2 * current), more[-1])}"]


def shares(time: TimeDocument) -> TimeDocument:
    """Return each use as a fraction of the whole; all are 0 if no time has passed."""
    seconds = _seconds(time) or 1.0
    return {
        "compute": time["compute"] / seconds,
        "network": time["network"] / seconds,
        "waiting": time["waiting"] / seconds,
    }


def format_shares(time: TimeDocument) -> tuple[str, str, str]:
    """Return the shares as text, such as ("70 % compute", "25 % network", "5 % waiting")."""
    share = shares(time)
    return (
        f"{_percent(share['compute'])} compute",
        f"{_percent(share['network'])} network",
        f"{_percent(share['waiting'])} waiting",
    )


def _seconds(time: TimeDocument) -> float:
    return time["compute"] + time["network"] + time["waiting"]


def _are_unequal(idlest: TimeDocument, busiest: TimeDocument) -> bool:
    """Compare two workers' shares.

    Waiting alone does not tell: a worker on the shard's own peer waits while the others transfer.
    Nor does an idle worker, if the busiest is mostly communicating: the steps are then too small.
    """
    gaps = idlest["waiting"] - busiest["waiting"], busiest["compute"] - idlest["compute"]
    return min(gaps) >= UNEQUAL and busiest["compute"] >= COMPUTE_BOUND


def _percent(fraction: float) -> str:
    return f"{100 * fraction:.0f} %"


def _needs_exact_steps(recipe: Recipe) -> bool:
    """Return True if the recipe is valid only with BSP and the mode "gradient"."""
    return recipe.train.solver is not None or bool(recipe.pretrain.persistent)


def _larger_batch(recipe: Recipe) -> list[str]:
    """Suggest more examples per transfer. A solver's batch is already the whole training set."""
    return ["a larger --batch-size"] if recipe.train.solver is None else []


def _local_steps(recipe: Recipe) -> list[str]:
    """Suggest fewer transfers."""
    train = recipe.train
    if recipe.mode != "gradient":
        return [f"--set train.local_steps={max(2 * train.local_steps, LOCAL_STEPS)}"]
    if _needs_exact_steps(recipe) or train.gradient_chunks > 1 or train.reset_every:
        return []
    if recipe.model.reads_ids:  # a worker has only the rows of one minibatch
        return []
    mode = "average" if recipe.consistency == "bsp" else "delta"
    return [f"--set mode={mode} --set train.local_steps={LOCAL_STEPS}"]


def _for_slow_links(recipe: Recipe, steps: list[int]) -> list[str]:
    """Suggest fewer bytes; ``steps`` are the local steps that would give DiLoCo enough rounds.

    On one machine, encoding the bytes would take longer than sending them.
    """
    train = recipe.train
    options = _local_steps(recipe)
    if options and recipe.mode == "gradient" and recipe.pretrain.method is None:
        consistency = "--consistency asp " if recipe.consistency == "ssp" else ""
        most = max((n for n in steps if n <= DILOCO_STEPS), default=None)
        diloco = f"{consistency}--set mode=diloco --set train.local_steps={most}"
        options = [diloco] if most else []
    if train.compression is None and train.solver is None and recipe.mode != "average":
        options.append("--set train.compression=int8")
    return options


def _for_diloco(recipe: Recipe, steps: list[int], *, local: bool) -> list[str]:
    """Suggest hiding the exchanges, but only with local ``steps`` that leave enough rounds."""
    train = recipe.train
    options = [] if recipe.diloco.overlap else ["--set diloco.overlap=true"]
    if train.compression is None and not local:
        options.append("--set train.compression=int8")
    options += more_local_steps(train.local_steps, steps)
    if recipe.data.validation:
        options.append("data.validation = 0, because each validation waits for all workers")
    return options or ["fewer workers"]


def _can_be_planned(recipe: Recipe) -> bool:
    """Like `paramserver.monitor.planning.throughput.is_predictable`, for a recipe."""
    has_model = recipe.mode in ("gradient", "diloco") or recipe.consistency == "bsp"
    return has_model and recipe.train.solver is None and not recipe.model.reads_ids


def _may_leave_bsp(recipe: Recipe) -> bool:
    return not _needs_exact_steps(recipe) and recipe.mode != "average"


def _looser_consistency(recipe: Recipe) -> list[str]:
    """Suggest letting workers run ahead, which hides the shards' update and variations in speed."""
    if recipe.consistency == "ssp":
        return ["a larger --staleness"]
    return ["--consistency ssp"] if recipe.consistency == "bsp" and _may_leave_bsp(recipe) else []


def _for_unequal_workers(recipe: Recipe) -> list[str]:
    """Suggest smaller units of work, or no barrier: SSP still follows a worker that is always slow."""
    if recipe.consistency == "asp":  # waits only for the last minibatches before a validation
        return ["removing the slowest worker"]
    finer = ["a larger --staleness"]
    if recipe.consistency == "bsp":  # a worker is left out if its share would not repay a transfer
        finer = ["more train.microbatches", *_larger_batch(recipe)]
    return [*finer, "--consistency asp"] if _may_leave_bsp(recipe) else finer


MIN_ROUNDS = 12


def check_rounds(steps: int, local_steps: int, workers: int, validations: int) -> list[str]:
    """Return a warning if a DiLoCo run is too short for its outer optimizer.

    Args:
        steps: The minibatches of the whole run, which the workers share.
        local_steps: A worker's steps in a round.
        workers: The workers with which the run starts.
        validations: The run's validations, each of which ends a round early.
    """
    parts = max(validations, 1)
    rounds = parts * math.ceil(steps / (parts * workers * local_steps))
    if rounds >= MIN_ROUNDS or local_steps == 1:
        return []
    fewer = [f"--set train.local_steps={n}, or " for n in allowed_local_steps(steps, workers)]
    return [
        f"{pluralize(steps, 'step')} on {pluralize(workers, 'worker')} make about "
        f"{pluralize(rounds, 'round')}, but DiLoCo needs dozens: "
        f"{fewer[-1] if fewer else ''}train for more epochs"
    ]
