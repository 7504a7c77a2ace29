"""Samples text from a character-level language model."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from nodes.builtin.inference.trained import TrainedModel
from nodes.builtin.models.forward import ForwardPass
from nodes.errors import DataError, ModelError


def generate(
    trained: TrainedModel,
    prompt: str,
    length: int,
    *,
    temperature: float = 1.0,
    seed: int = 0,
    forward: ForwardPass | None = None,
) -> Iterator[str]:
    """Generate text one character at a time.

    The model is conditioned on the last `data.context_length` characters.

    Args:
        trained: A model trained on text.
        prompt: The text to continue; at least one character.
        length: The number of characters to generate.
        temperature: The softmax temperature. Lower is more deterministic; 0 is greedy decoding.
        seed: The sampling seed.
        forward: The forward pass to use; by default numpy on the host.

    Yields:
        Each generated character, not including the prompt.

    Raises:
        ModelError: The model was not trained on text.
        DataError: The prompt is empty or has an out-of-vocabulary character.
    """
    schema = trained.schema
    context = schema.positions
    if context == 1 or schema.features != context:
        raise ModelError(f"{trained.path}: cannot generate text: the model was not trained on text")
    codes = {character: code for code, character in enumerate(schema.class_names)}
    unknown = sorted(set(prompt) - codes.keys())
    if unknown or not prompt:
        raise DataError(
            f"the prompt contains {unknown[0]!r}, which is not in the training vocabulary"
            if unknown
            else "the prompt is empty: pass at least one character"
        )
    tokens = [codes[character] for character in prompt]
    rng = np.random.default_rng(seed)
    for _ in range(length):
        window = tokens[-context:]
        x = np.zeros((1, context), np.float32)
        x[0, : len(window)] = window
        # The model is causal, so the padding after the window has no effect.
        logits = trained.run_preprocessed(x, forward).reshape(context, -1)[len(window) - 1]
        tokens.append(_sample(logits, temperature, rng))
        yield schema.class_names[tokens[-1]]


def _sample(logits: np.ndarray, temperature: float, rng: np.random.Generator) -> int:
    if temperature == 0:
        return int(logits.argmax())
    weights = np.exp((logits - logits.max()) / temperature)
    return int(np.searchsorted(np.cumsum(weights), rng.random() * weights.sum(), side="right"))
