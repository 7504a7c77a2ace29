"""Makes ``self.log`` and torchmetrics in a ``training_step`` count every example once, in all workers.

A worker executes ``training_step`` only for its own microbatches. `StepLogs` therefore holds back what
each microbatch logs. Once the step is complete, every worker logs the values of each batch, so
callbacks and loggers see what they would see in one process.
"""

from __future__ import annotations

import inspect
from collections.abc import Sequence
from typing import Any

import torch
from torchmetrics import Metric

from paramserver.errors import UserError

_MERGEABLE = ("dim_zero_sum", "dim_zero_max", "dim_zero_min", "dim_zero_cat")
_BOOKKEEPING = ("_update_count", "_forward_cache", "_computed")


def metrics_of(module: Any) -> dict[str, Any]:
    """Return a module's torchmetrics by name."""
    return {name: one for name, one in module.named_modules() if isinstance(one, Metric)}


def state_of(metric: Any) -> dict[str, Any]:
    """Return the attributes that a metric changes, which its ``state_dict`` omits."""
    return metric.metric_state | {name: getattr(metric, name) for name in _BOOKKEEPING}  # type: ignore[no-any-return]


def disable_compute_groups(module: Any) -> None:
    """Turn off the compute groups of each ``MetricCollection`` in a module.

    torchmetrics groups the metrics whose states are equal after their first update. Workers see
    different microbatches, so they could form different groups.
    """
    for one in module.modules():
        if hasattr(one, "_enable_compute_groups"):
            one._enable_compute_groups = False
            one._groups_checked = False


class StepLogs:
    """Intercepts a module's ``self.log`` calls and metric updates during one step.

    A worker sees only its own microbatches. It collects their values with `take_back`, and logs those
    of all workers together with `apply`.
    """

    def __init__(self, module: Any) -> None:
        self._module = module
        self._metrics = metrics_of(module)
        self._names = {id(metric): name for name, metric in self._metrics.items()}
        self._signature = inspect.signature(module.log)
        self._calls = list[Any]()
        self._before = self._take_states()
        vars(module)["log"] = torch.compiler.disable(self._log)

    def _take_states(self) -> dict[str, Any]:
        """Clear the metrics, and return the states that they had."""
        states = {name: state_of(metric) for name, metric in self._metrics.items()}
        for metric in self._metrics.values():
            _clear(metric)
        return states

    def _log(self, *arguments: Any, **keywords: Any) -> None:
        options = self._signature.bind(*arguments, **keywords).arguments
        name = options.pop("name")
        value = options.pop("value")
        reduction = options.get("reduce_fx", "mean")
        options["reduce_fx"] = getattr(reduction, "__name__", reduction).lower()
        if isinstance(value, Metric) and id(value) not in self._names:
            raise UserError(
                f"the metric that is logged as {name} must be an attribute of the module"
            )
        self._calls.append((name, self._names.get(id(value)) or _item(value), options))

    def take_back(self, loss: Any, examples: int) -> Any:
        """Remove and return the log calls and metric updates of the microbatch that has just ended."""
        calls = self._calls
        self._calls = []
        states = {}
        for name, metric in self._metrics.items():
            if metric._computed is not None:
                raise UserError(
                    f"training_step calls {name}.compute(), but each worker sees only some of the "
                    "examples there: pass the metric itself to self.log(), or compute it in a hook"
                )
            if metric.update_called or metric._forward_cache is not None:
                states[name] = state_of(metric)
                _clear(metric)
        return calls, states, None if loss is None else loss.item(), examples

    def close(self) -> None:
        """Stop intercepting the module's calls of ``self.log``, and restore its metrics."""
        del vars(self._module)["log"]
        for name, metric in self._metrics.items():
            vars(metric).update(self._before[name])

    def apply(self, records: Sequence[Any], loss: float) -> None:
        """After `close`, log a batch, given the result of `take_back` for each of its microbatches."""
        self._apply_metrics([states for _, states, _, _ in records])
        calls: dict[str, list[Any]] = {}
        for own_calls, _, own_loss, examples in records:
            for name, value, options in own_calls:
                weight = options.get("batch_size") or examples
                calls.setdefault(name, []).append((value, weight, value == own_loss, options))
        for name, parts in calls.items():
            values, weights, are_losses, (options, *_) = zip(*parts, strict=True)
            if isinstance(values[0], str):
                value = self._metrics[values[0]]
            elif combine := {"sum": sum, "max": max, "min": min}.get(options["reduce_fx"]):
                value = combine(values)  # type: ignore[operator]
            else:  # the loss has its own weights, since it may be a mean over tokens
                value = loss if all(are_losses) else weighted_mean(values, weights)
            size = {"batch_size": sum(weights)} if options.get("batch_size") else {}
            self._module.log(name, value, **options | size)

    def _apply_metrics(self, records: Sequence[dict[str, Any]]) -> None:
        """Merge the microbatches' states as a metric's ``forward`` merges those of batches."""
        earlier = self._take_states()
        steps = {name: [one[name] for one in records if name in one] for name in self._metrics}
        for name, states in steps.items():
            for index, state in enumerate(states):
                _add(name, self._metrics[name], state, is_first=not index)
        # A composition of metrics computes from its operands, so all have the step's state here.
        results = {
            name: self._metrics[name].compute()
            for name, states in steps.items()
            if states and states[0]["_forward_cache"] is not None
        }
        for name, metric in self._metrics.items():
            step = state_of(metric)
            before = earlier[name]
            vars(metric).update(before)
            if steps[name]:
                _add(name, metric, step, is_first=not before["_update_count"])
                metric._update_count = before["_update_count"] + step["_update_count"]
                metric._forward_cache = results.get(name, before["_forward_cache"])


def weighted_mean(values: Sequence[Any], weights: Sequence[float]) -> Any:
    """Return the mean of the microbatches' values. A value that all of them have stays exact."""
    if all(value == values[0] for value in values):
        return values[0]
    return sum(v * w for v, w in zip(values, weights, strict=True)) / sum(weights)


def _item(value: Any) -> float:
    return float(value.detach() if isinstance(value, torch.Tensor) else value)


def _clear(metric: Any) -> None:
    """Reset a metric's own state to its defaults.

    Unlike ``Metric.reset``, this leaves the operands of a composed metric alone, and replaces lists
    instead of emptying them, because the caller may still hold them.
    """
    for name, default in metric._defaults.items():
        setattr(metric, name, [] if isinstance(default, list) else default.clone())
    metric._update_count = 0
    metric._forward_cache = None
    metric._computed = None


def _add(name: str, metric: Any, state: dict[str, Any], *, is_first: bool) -> None:
    for key, reduction in metric._reductions.items():
        if not (isinstance(state[key], list) or getattr(reduction, "__name__", "") in _MERGEABLE):
            raise UserError(
                f"training_step updates {name}, a {type(metric).__name__} whose states cannot be added "
                "up: return its inputs, and update it in on_train_batch_end"
            )
    earlier = metric.metric_state
    vars(metric).update(state | {"_computed": None})
    if not is_first:
        metric._reduce_states(earlier)
