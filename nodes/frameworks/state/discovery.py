"""Finds the models, optimizers and generators in the arguments of ``prepare``, however they are nested.

Whatever a dict, a list or a tuple contains counts as if the script had passed it by itself. Attributes
need more care, because a script's trainer also holds things that are not equal in all workers, such as
a moving average that only the main worker updates. So an attribute joins the arguments only if it takes
part in training: an optimizer, or a model that an optimizer trains. The others are *helpers*, which
are saved with their owner.
"""

from __future__ import annotations

from collections import UserDict, deque
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from nodes.frameworks.state.framework import Framework, is_generator
from nodes.frameworks.state.trees import CODE, NAMESPACES, is_user_defined, package_of

MAX_ENTRIES = 1000
"""A container in an attribute that has more entries is taken for data, and is not searched."""
MAX_VALUES = 100_000
"""The search of the attributes ends after this many values. It visits the nearest ones first."""
_CONTAINERS = (dict, UserDict, list, tuple, deque)


class Discovered(NamedTuple):
    """What the arguments of one ``prepare`` hold.

    Attributes:
        objects: What to register: the arguments, and the attributes that take part in training. Use
            `contents` to look into the containers among them, which the script may still change.
        helpers: The other attributes that have a `Framework.role`, or are random generators.
    """

    objects: list[Any]
    helpers: list[Any]


def discover(arguments: Sequence[Any], framework: Framework) -> Discovered:
    """Search the arguments of ``prepare``. The result has the same order in all workers."""
    objects = list(_without_tuples(arguments))
    given = contents(objects)
    attributes = list(_search_attributes(given, framework))

    def having(role: str, values: Iterable[Any]) -> list[Any]:
        return [one for one in values if framework.role(one) == role]

    def parameters(owners: Iterable[Any]) -> set[int]:
        return {id(parameter) for one in owners for parameter in framework.parameters(one)}

    optimized = parameters(having("optimizer", given))
    optimizers = []
    for optimizer in having("optimizer", attributes):
        # A scheduler may refer to a wrapper of a given optimizer, which must not count twice.
        own = parameters([optimizer])
        if not own or own - optimized:
            optimizers.append(optimizer)
    optimized |= parameters(optimizers)
    models = having("model", attributes)
    covered = parameters(having("model", given))
    missing = optimized - covered
    if not optimized and not covered:  # nothing says which of the models are trained
        missing = parameters(models)
    chosen = set(map(id, optimizers))
    # The largest come first, so that `self.encoder = self.model.encoder` is no further model.
    for model in sorted(models, key=lambda one: -len(parameters([one]))):
        if missing & parameters([model]):
            missing -= parameters([model])
            chosen.add(id(model))
    # An optimizer's state can be loaded only after its model's.
    trained = [one for one in models if id(one) in chosen]
    first = next(
        (i for i, one in enumerate(objects) if framework.role(one) != "model"), len(objects)
    )
    objects[first:first] = trained
    helpers = [one for one in attributes if id(one) not in chosen]
    return Discovered(objects + optimizers, helpers)


def contents(values: Iterable[Any]) -> list[Any]:
    """Return the values in order and once each, with every container replaced by what it holds."""
    found = []
    seen = set()
    pending = list(values)[::-1]
    while pending:
        value = pending.pop()
        if id(value) in seen:
            continue
        seen.add(id(value))
        if _is_container(value):
            pending += reversed(_entries(value))
        else:
            found.append(value)
    return found


def _without_tuples(values: Iterable[Any]) -> Iterator[Any]:
    """Replace each tuple by its elements, since only those can be loaded in place."""
    for value in values:
        if isinstance(value, tuple):
            yield from _without_tuples(value)
        else:
            yield value


def _is_container(value: Any) -> bool:
    return issubclass(type(value), _CONTAINERS) and not hasattr(type(value), "state_dict")


def _entries(container: Any) -> list[Any]:
    return list(container.values() if isinstance(container, dict | UserDict) else container)


def _search_attributes(given: Sequence[Any], framework: Framework) -> Iterator[Any]:
    """Yield the generators and the values with a role that the attributes of ``given`` lead to.

    Below the given objects, the search enters only containers and the user's own classes.
    """
    # Adapters list their objects.
    owners = [one for one in given if package_of(type(one)) != "nodes"]
    pending = deque(value for one in owners for value in _attributes(one, framework))
    seen = set(map(id, given))
    for _ in range(MAX_VALUES):
        if not pending:
            return
        value = pending.popleft()
        if id(value) in seen:
            continue
        seen.add(id(value))
        cls = type(value)
        is_dataset = hasattr(cls, "__getitem__") or hasattr(cls, "__iter__")
        if framework.role(value) or is_generator(value):
            yield value
        elif _is_container(value) and len(value) <= MAX_ENTRIES:
            pending += _entries(value)
        elif not is_dataset and (cls in NAMESPACES or is_user_defined(cls)):
            pending += _attributes(value, framework)


def _attributes(owner: Any, framework: Framework) -> list[Any]:
    if framework.role(owner) == "optimizer" or isinstance(owner, CODE):
        return []
    entries = getattr(owner, "__dict__", {}).items()
    return [value for name, value in entries if name not in framework.module_attributes]
