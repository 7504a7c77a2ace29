"""Formats the result of ``paramserver plan`` as JSON, or as text for a terminal."""

from __future__ import annotations

import shlex
import textwrap
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from typing import Any

from nodes.builtin.planning.choice import MIN_GAIN, Option, Plan, Planner
from nodes.builtin.planning.units import format_bandwidth, format_seconds
from paramserver.base import format_bytes, format_columns, pluralize
from paramserver.config import to_options, without_sets
from paramserver.monitor import ENOUGH_ROUNDS, Prediction

VERSION = 1
"""The version of the JSON document."""
WIDTH = 80
MAX_SIZES = 8
"""The most cluster sizes that the table of speedups shows as columns."""
MAX_SIMULATED_WORKERS = 512
SHORT_ROUND = 50
"""With fewer local steps than this, Adam's momentum carries over far into the next round."""
HEADER = ("mode", "examples/s", "speedup", "compute", "bytes/step", "run", "bottleneck")


@dataclass(frozen=True)
class PlanReport:
    """Formats the ``plan`` that a ``planner`` made, with the context from the command line.

    Attributes:
        device: The device that was measured.
        link_source: Where the link's figures are from, such as "assumed".
        arguments: The arguments of ``paramserver train`` that select the recipe and its data.
        cluster_options: The options that select the cluster.
    """

    planner: Planner
    plan: Plan
    device: str
    link_source: str
    arguments: Sequence[str]
    cluster_options: Sequence[str]

    @property
    def command(self) -> list[str]:
        """The command that trains with the best settings."""
        best, recipe = self.plan.best, self.planner.variants.task.recipe
        if best is None:
            dedicated = ["--workers", "1"] if recipe.cluster.dedicated else ["--peers", "1"]
            arguments = without_sets(self.arguments, ["cluster.workers", "cluster.peers"])
            return ["paramserver", "train", *arguments, *dedicated]
        settings = {**best.settings, "cluster.min_workers": best.workers}
        if "mode" in settings and "consistency" not in recipe.model_fields_set:
            del settings["consistency"]  # the mode implies it
        if self.planner.standing and best.workers < self.planner.cluster.workers:
            settings["cluster.max_workers"] = best.workers
        arguments, sets = without_sets(self.arguments, settings), to_options(settings)
        return ["paramserver", "train", *arguments, *self.cluster_options, *sets]

    def document(self) -> dict[str, Any]:
        """Return the plan as a JSON-serializable dict, in seconds, bytes and bits per second."""
        plan, planner, link = self.plan, self.planner, self.planner.link
        timings = planner.timings
        codecs = {name: codec._asdict() for name, codec in timings.codecs.items()}
        return {
            "version": VERSION,
            "recipe": planner.variants.task.recipe.name,
            "device": self.device,
            "timings": asdict(timings) | {"codecs": codecs},
            "cluster": asdict(planner.cluster),
            "link": {
                "bandwidth": link.bandwidth,
                "round_trip": link.round_trip,
                "source": self.link_source,
            },
            "one_machine": asdict(plan.one_machine),
            "configured": self._option(plan.configured),
            "options": [self._option(option) for option in plan.options],
            "unusable": planner.variants.unusable,
            "best": None if plan.best is None else self._option(plan.best),
            "alternatives": [{"change": a, **self._option(b)} for a, b in plan.alternatives],
            "command": self.command,
            "notes": list(self._notes()),
        }

    def _option(self, option: Option) -> dict[str, Any]:
        return {
            "mode": option.variant.name,
            "workers": option.workers,
            "settings": dict(option.settings),
            "speedup": self.plan.speedup(option),
            **asdict(option.prediction),
            "rounds": option.rounds,
        }

    def text(self) -> str:
        """Return the report, wrapped at `WIDTH` characters. Long arguments are not broken."""
        notes = [line for note in self._notes() for line in _wrapped(f"- {note}", "  ")]
        advice = [*_wrapped(self._advice()), *_shell_lines(self.command)]
        parts = self._setup(), self._modes(), self._sizes(), advice, notes
        return "\n\n".join("\n".join(part) for part in parts if part)

    def _setup(self) -> list[str]:
        planner, link, cluster = self.planner, self.planner.link, self.planner.cluster
        spec, shards = planner.variants.own.spec, pluralize(cluster.shards, "shard")
        lines = [
            f"{planner.variants.task.recipe.name}: {pluralize(spec.table.size, 'weight')}, "
            f"{pluralize(spec.epochs, 'epoch')} of {pluralize(spec.examples, 'example')}",
            f"step: {pluralize(spec.batch_size, 'example')} in "
            f"{format_seconds(planner.timings.gradient(spec.batch_size))} on {self.device}",
            f"cluster: {pluralize(cluster.workers, 'worker')}, {shards} on "
            f"{'the same' if cluster.colocated else 'other'} machines, "
            f"{pluralize(min(cluster.replicas, cluster.shards), 'replica')}",
            f"links: {format_bandwidth(link.bandwidth)}, {format_seconds(link.round_trip)} round trip "
            f"({self.link_source})",
        ]
        return [part for line in lines for part in _wrapped(line, "  ")]

    def _modes(self) -> list[str]:
        plan = self.plan
        whole = [option for option in plan.options if option.workers == plan.configured.workers]
        named = [(_label(option), option) for option in whole]
        if all(option.prediction != plan.configured.prediction for option in whole):
            named.insert(0, ("as configured", plan.configured))
        rows = [HEADER, ("one machine", *_cells(plan.one_machine, 1.0))]
        for name, option in named:
            cells = _cells(option.prediction, plan.speedup(option))
            label = f"{name}*" if option.too_short else name
            rows.append((label, *cells))
        return format_columns(rows, "<>>>>><")

    def _sizes(self) -> list[str]:
        plan = self.plan
        sizes = list(dict.fromkeys(option.workers for option in plan.options))
        if len(sizes) == 1:
            return []
        shown = {*sizes[:: -(-len(sizes) // (MAX_SIZES - 2))], sizes[-1]}
        shown |= {plan.best.workers} if plan.best else set()
        rows = {"": ["speedup on workers", *(f"{size:,} " for size in sorted(shown))]}
        for option in plan.options:
            if option.workers in shown:
                cell = _factor(plan.speedup(option)) + ("*" if option.too_short else " ")
                rows.setdefault(option.variant.name, [option.variant.name]).append(cell)
        return format_columns(list(rows.values()), "<" + ">" * len(shown))

    def _advice(self) -> str:
        plan, best = self.plan, self.plan.best
        if best is None:
            return (
                f"Use one machine: no setting that is safe to advise ends the run {MIN_GAIN:g} times "
                "sooner on this cluster."
            )
        rounds = f", {best.rounds:,.0f} rounds" if best.rounds else ""
        return (
            f"Use {best.variant.name} on {pluralize(best.workers, 'worker')}: about "
            f"{format_seconds(best.prediction.seconds)} instead of "
            f"{format_seconds(plan.one_machine.seconds)}{rounds}; the bottleneck is "
            f"{best.prediction.bottleneck}."
        )

    def _notes(self) -> Iterator[str]:
        plan, variants, best = self.plan, self.planner.variants, self.plan.best
        if any(option.too_short for option in (plan.configured, *plan.options)):
            yield f"* Fewer than {ENOUGH_ROUNDS} rounds: the run is too short for DiLoCo to learn well."
        if best is not None and (inner := best.variant.spec.local_optimizer) and best.rounds:
            steps = int(best.settings.get("train.local_steps", best.variant.spec.local_steps))
            if inner.name in ("adam", "adamw") and inner.beta1 > 0.5 and steps < SHORT_ROUND:
                yield "With so few local steps, --set train.beta1=0.5 often learns better."
        limit = plan.one_machine.seconds / MIN_GAIN
        if best is None and any(
            plan.speedup(option) >= MIN_GAIN and option.prediction.seconds > limit
            for option in plan.options
        ):
            yield 'A speedup leaves out the waits at the start and at validations; "run" has them.'
        if best is None and variants.own.spec.table.compression is not None:
            yield "On one machine, remove train.compression."
        for change, option in plan.alternatives:
            yield (
                f"With {change}, {option.variant.name} on {pluralize(option.workers, 'worker')} has "
                f"a speedup of {_factor(plan.speedup(option))}."
            )
        for mode, reason in variants.unusable.items():
            yield f"This recipe cannot use {mode}: {reason}."
        if self.planner.cluster.workers > MAX_SIMULATED_WORKERS:
            yield f"No run above {MAX_SIMULATED_WORKERS} workers has been tested, even in simulation."
        yield (
            "Throughput is not time to accuracy. Only plain bsp is bit-identical; the other modes may "
            "need more epochs. asp, top_k and int4 without diloco are never advised: try them yourself."
        )


def _label(option: Option) -> str:
    steps = option.settings.get("train.local_steps")
    return f"{option.variant.name} /{steps}" if steps else option.variant.name


def _cells(prediction: Prediction, speedup: float) -> tuple[str, ...]:
    rate = prediction.examples_per_second
    return (
        f"{rate:,.0f}" if rate >= 10 else f"{rate:.2g}",
        _factor(speedup),
        f"{100 * prediction.compute_share:.0f} %",
        format_bytes(prediction.bytes_per_step),
        format_seconds(prediction.seconds),
        prediction.bottleneck,
    )


def _factor(value: float) -> str:
    return f"{value:,.{2 if value < 10 else 0}f}"


def _wrapped(text: str, indent: str = "") -> list[str]:
    return textwrap.wrap(text, WIDTH, subsequent_indent=indent, break_on_hyphens=False)


def _shell_lines(command: Sequence[str]) -> list[str]:
    """Return a command with line continuations, which fall only before options."""
    parts: list[str] = []
    for word in map(shlex.quote, command):
        if word.startswith("--") or not parts:
            parts.append(word)
        else:
            parts[-1] += f" {word}"
    lines = [f"  {parts[0]}"]
    for part in parts[1:]:
        if len(lines[-1]) + len(part) + 3 > WIDTH:
            lines[-1] += " \\"
            lines.append("   ")
        lines[-1] += f" {part}"
    return lines
