"""The ``paramserver train`` command. It imports its work only when it runs, so that --help is quick."""

from __future__ import annotations

from functools import partial
from typing import Annotated

import typer

from nodes.cli import options
from paramserver.cli import cluster_option, interruptible
from paramserver.errors import UserError
from paramserver_kernels.engine.optimizer_names import OPTIMIZERS


def train(
    given: options.RunOptions,
    recipe: options.RecipeArgument = None,
    seed: Annotated[int | None, typer.Option(help="Seed for initialization and shuffling.")] = None,
    consistency: Annotated[
        str | None,
        typer.Option(help="bsp (synchronous), ssp (bounded staleness), or asp or async."),
    ] = None,
    staleness: Annotated[
        int | None,
        typer.Option(help="In SSP, the pushes of the whole model that a worker may be ahead."),
    ] = None,
    local_steps: Annotated[
        str | None,
        typer.Option(
            help="Steps that a worker takes between two pushes of each weight. Default: auto in ASP, "
            "10 in SSP, and 1 in BSP. Unless you choose a consistency, auto selects ASP.",
            metavar="auto|N",
            callback=options.check_local_steps,
        ),
    ] = None,
    epochs: options.Epochs = None,
    batch_size: Annotated[
        int | None, typer.Option(help="Examples per minibatch, which the workers share.")
    ] = None,
    learning_rate: Annotated[
        float | None, typer.Option(help="Constant learning rate; replaces the recipe's schedule.")
    ] = None,
    optimizer: Annotated[str | None, typer.Option(help=f"{', '.join(OPTIMIZERS)}.")] = None,
    device: options.Device = None,
    detach: Annotated[
        bool,
        cluster_option(
            "Hand the run to its cluster or hosts, print its name, and exit.", name="--detach"
        ),
    ] = False,
    data: options.Data = None,
    label: options.Label = None,
) -> None:
    """Train a model on peers that this command starts, or on a running cluster.

    Examples:
        paramserver train digits --epochs 20
        paramserver train mine.csv --label price
        paramserver train mine.toml --workers 3
        paramserver train --resume runs/NAME
        paramserver train mine.toml --output /shared/runs/first --resume auto
        paramserver train mine.toml --config cluster.toml --detach
        paramserver train mine.toml --consistency asp --set train.compression=int8
    """
    from nodes.builtin import (
        TrainingSession,
        load_recipe,
        match_recipe,
        recipe_name,
        recipe_of,
        stored_recipe,
        without_operators_rate,
    )
    from nodes.cli.foreground import foreground
    from nodes.run import AUTO, check_no_counts
    from paramserver.training import Result, new_run_name

    name = recipe_name(recipe) if recipe else "resumed"
    result = Result(run=new_run_name(name), recipe=name)
    with foreground(result, json_=given.json_, progress=given.progress) as command:
        flags = {
            "seed": seed,
            "consistency": consistency,
            "staleness": staleness,
            "train.local_steps": options.parse_local_steps(local_steps),
            "train.epochs": epochs,
            "train.batch_size": batch_size,
            "train.learning_rate": learning_rate,
            "train.optimizer": optimizer,
            "device.select": device,
            **given.flags(),
            **options.data_flags(data, label),
        }
        output = given.output
        resume = given.resume
        sets = given.set_ or ()
        auto = resume == AUTO
        needs_recipe = resume is None or auto
        has_recipe = recipe is not None
        if has_recipe != needs_recipe:
            raise UserError(
                "pass either a RECIPE or --resume with a run directory; --resume auto needs a RECIPE"
            )
        if detach and auto and given.on != "ssh":
            raise UserError("--detach has no --resume auto: the cluster itself resumes the run")
        if command.rejoin(given, detach=detach):
            return
        target, checkpoint = command.open_run(output, resume)
        if checkpoint is not None and not auto:
            config = recipe_of(checkpoint, sets, flags, given.config)
            checkpoint = without_operators_rate(checkpoint)
            result.recipe = config.name
        else:
            resumed = stored_recipe(checkpoint) if checkpoint is not None else None
            with interruptible():
                config = load_recipe(
                    str(recipe), sets=sets, flags=flags, peer_file=given.config, resumed=resumed
                ).config
            if checkpoint is not None:
                checkpoint = match_recipe(checkpoint, config)
        given.check_cluster(config)
        check_no_counts(flags, config, given.join)
        session = TrainingSession(
            result, output=target, join=given.join, checkpoint=checkpoint, peer_file=given.config
        )
        dataset = None
        if auto and checkpoint is not None:
            with interruptible():
                dataset = session.load_same_data(config)
            if command.report_finished(session, config):
                return
        if given.starts_on_hosts(config):
            from nodes.cli.over_ssh import submit_to_hosts  # slow to import

            inputs = session.inputs(config, dataset)
            if submit_to_hosts(command, session, config, lambda _: inputs, detach=detach):
                return
        # With ``--resume auto``, whatever restarts this command keeps the driver alive.
        with interruptible():
            submits = not auto and session.cluster_can_drive(config, required=detach)
        if submits:
            command.submit(session, config, session.for_cluster(config), detach=detach)
        else:
            prepare = partial(session.prepare, config, dataset=dataset)
            command.run(session, prepare, linger=config.status.linger)
