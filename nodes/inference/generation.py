"""Text from a model of characters: each next one is drawn by its probabilities."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from nodes.errors import DataError, ModelError
from nodes.inference.trained import TrainedModel
from nodes.models.forward import Forward


def generate(
    trained: TrainedModel,
    prompt: str,
    length: int,
    *,
    temperature: float = 1.0,
    seed: int = 0,
    forward: Forward | None = None,
) -> Iterator[str]:
    """Yield ``length`` characters that follow ``prompt``.

    A ``temperature`` below 1 makes probable characters more probable, and 0 always takes the most
    probable one. The model sees as many characters as in training, the last ones.

    Raises:
        ModelError: the model was not trained on text.
        DataError: the prompt is empty, or has a character that the training text had not.
    """
    schema = trained.schema
    context = schema.positions
    if context == 1 or schema.features != context:
        raise ModelError(f"{trained.path}: was not trained on text, so it cannot write any")
    codes = {character: code for code, character in enumerate(schema.class_names)}
    unknown = sorted(set(prompt) - codes.keys())
    if unknown or not prompt:
        raise DataError(
            f"the prompt has {unknown[0]!r}, which the training text had not"
            if unknown
            else "the prompt is empty: give at least one character"
        )
    seen = [codes[character] for character in prompt]
    rng = np.random.default_rng(seed)
    for _ in range(length):
        window = seen[-context:]
        x = np.zeros((1, context), np.float32)
        x[0, : len(window)] = window
        # What follows the window's end has no influence: the model sees no later characters.
        scores = trained.run_preprocessed(x, forward).reshape(context, -1)[len(window) - 1]
        seen.append(_draw(scores, temperature, rng))
        yield schema.class_names[seen[-1]]


def _draw(scores: np.ndarray, temperature: float, rng: np.random.Generator) -> int:
    if temperature == 0:
        return int(scores.argmax())
    shares = np.exp((scores - scores.max()) / temperature)
    return int(np.searchsorted(np.cumsum(shares), rng.random() * shares.sum(), side="right"))
