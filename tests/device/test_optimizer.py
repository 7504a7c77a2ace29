import weakref

import numpy as np
import pytest

from paramserver_kernels import optimizer as optimizers
from paramserver_kernels.engine.device_info import POCL
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.engine.magnitude import BOUND, TINY, float_bits
from paramserver_kernels.engine.optimizer import FLUSH_INTERVAL
from paramserver_kernels.errors import KernelError, NotFinite
from paramserver_kernels.opencl.engine import OpenCLEngine
from paramserver_kernels.opencl.optimizer import OptimizerKernel
from paramserver_kernels.optimizer import (
    OPTIMIZERS,
    OptimizerRunner,
    OptimizerSpec,
    Update,
    state_count,
)
from paramserver_kernels.reference.optimizer import ReferenceOptimizer
from tests.device.arrays import normal

RATE = 0.05
SCALE = 0.25
PENALTIES = [(0.0, 0.0), (0.01, 0.0), (0.0, 0.02)]
"""Weight decay and L1."""


def values_with_zeros(seed: int, size: int) -> np.ndarray:
    """Return normally distributed values interspersed with +0 and -0."""
    values = normal(seed, size)
    values[4::9] = 0.0
    values[5::9] = -0.0
    return values


def textbook_update(
    spec: OptimizerSpec, weights: np.ndarray, gradients: list[np.ndarray]
) -> np.ndarray:
    """Apply an optimizer in float64 using its published formula."""
    w = weights.astype(float)
    m = np.zeros_like(w)
    v = np.zeros_like(w)
    for step, gradient in enumerate(gradients, 1):
        g = gradient.astype(float) * SCALE
        if spec.name == "adamw":
            w = w - RATE * spec.weight_decay * w
        else:
            g = g + spec.weight_decay * w
        g = g + spec.l1 * np.sign(w)
        match spec.name:
            case "sgd":
                w = w - RATE * g
            case "momentum":
                m = spec.momentum * m + g
                w = w - RATE * m
            case "nesterov":
                m = spec.momentum * m + g
                w = w - RATE * (g + spec.momentum * m)
            case "adagrad":
                v = v + g * g
                w = w - RATE * g / (np.sqrt(v) + spec.epsilon)
            case "rmsprop":
                v = spec.decay * v + (1 - spec.decay) * g * g
                w = w - RATE * g / (np.sqrt(v) + spec.epsilon)
            case _:
                m = spec.beta1 * m + (1 - spec.beta1) * g
                v = spec.beta2 * v + (1 - spec.beta2) * g * g
                unbiased = v / (1 - spec.beta2**step)
                w = w - RATE * m / (1 - spec.beta1**step) / (np.sqrt(unbiased) + spec.epsilon)
    return w


def run(runner: OptimizerRunner, sizes: list[int], steps: int) -> list[list[np.ndarray]]:
    """Update one weight array per size for `steps` steps; return each one's weights and state."""
    ranges = []
    for index, size in enumerate(sizes):
        count = state_count(runner.spec.name)
        ranges.append(
            [values_with_zeros(index, size), *(np.zeros(size, np.float32) for _ in range(count))]
        )
    for step in range(1, steps + 1):
        runner.apply(
            [
                Update(
                    w, w, tuple(state), values_with_zeros(100 * step + i, w.size), SCALE, RATE, step
                )
                for i, (w, *state) in enumerate(ranges)
            ]
        )
    return ranges


@pytest.mark.parametrize("name", OPTIMIZERS)
@pytest.mark.parametrize(("weight_decay", "l1"), PENALTIES)
@pytest.mark.parametrize("size", [1, 17, 40001])
def test_optimizer_matches_published_formula(
    engine: Engine, name: str, weight_decay: float, l1: float, size: int
) -> None:
    spec = OptimizerSpec(name, weight_decay=weight_decay, l1=l1)
    (result,) = run(OptimizerRunner(engine, spec), [size], 3)
    gradients = [values_with_zeros(100 * step, size) for step in (1, 2, 3)]
    exact = textbook_update(spec, values_with_zeros(0, size), gradients)
    np.testing.assert_allclose(result[0], exact, rtol=1e-5, atol=1e-5)


@pytest.mark.parametrize("name", OPTIMIZERS)
@pytest.mark.parametrize(("weight_decay", "l1"), PENALTIES)
def test_kernel_and_reference_are_bit_identical(
    opencl: OpenCLEngine, name: str, weight_decay: float, l1: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    runner = OptimizerRunner(opencl, OptimizerSpec(name, weight_decay=weight_decay, l1=l1))
    assert runner.reference_matches_kernel
    results = []
    for below in (0, 1 << 40):
        monkeypatch.setattr(optimizers, "REFERENCE_THRESHOLDS", (below,) * 3)
        results.append(run(runner, [1, 15, 1000, 1000, 20000, 70000], 3))
    for ours, theirs in zip(*results, strict=True):
        for a, b in zip(ours, theirs, strict=True):
            np.testing.assert_array_equal(a.view(np.uint32), b.view(np.uint32))


@pytest.mark.parametrize("name", ["sgd", "momentum", "adam"])
@pytest.mark.parametrize("size", [17, 70001])
@pytest.mark.parametrize("threshold", [0, 1 << 40])
def test_addend_is_bit_identical_to_adding_first(
    engine: Engine, name: str, size: int, threshold: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(optimizers, "REFERENCE_THRESHOLDS", (threshold,) * 3)
    runner = OptimizerRunner(engine, OptimizerSpec(name))
    left = values_with_zeros(1, size)
    right = values_with_zeros(2, size)
    left.flags.writeable = right.flags.writeable = False
    results = []
    for gradient, addend in ((left + right, None), (left, right)):
        w = normal(3, size)
        state = tuple(np.zeros_like(left) for _ in range(state_count(name)))
        runner.apply([Update(w, w, state, gradient, 0.3, RATE, 1, addend=addend)])
        results.append([array.tobytes() for array in (w, *state)])
    assert results[0] == results[1]
    with pytest.raises(KernelError, match="equal size"):
        runner.apply([Update(w, w, state, left, 0.3, RATE, 2, addend=right[1:])])


@pytest.mark.parametrize("name", ["momentum", "adam"])
@pytest.mark.parametrize("threshold", [0, 1 << 40])
def test_old_state_is_bit_identical_to_updating_in_place(
    engine: Engine, name: str, threshold: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(optimizers, "REFERENCE_THRESHOLDS", (threshold,) * 3)
    runner = OptimizerRunner(engine, OptimizerSpec(name))
    size = 16384 + 17
    weights = normal(1, size)
    gradient = normal(2, size)
    old = tuple(np.abs(normal(3 + i, size)) for i in range(state_count(name)))
    out, *new = (np.full(size, np.nan, np.float32) for _ in range(1 + len(old)))
    runner.apply([Update(weights, out, tuple(new), gradient, 0.3, RATE, 2, old_state=old)])
    runner.apply([Update(weights, weights, old, gradient, 0.3, RATE, 2)])
    assert [a.tobytes() for a in (out, *new)] == [a.tobytes() for a in (weights, *old)]


@pytest.mark.parametrize("name", ["momentum", "nesterov", "rmsprop", "adam", "adamw"])
@pytest.mark.parametrize("threshold", [0, 1 << 40])
def test_idle_state_reaches_zero_without_becoming_subnormal(
    engine: Engine, name: str, threshold: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(optimizers, "REFERENCE_THRESHOLDS", (threshold,) * 3)
    spec = OptimizerSpec(name, momentum=0.6, beta1=0.6, beta2=0.6, decay=0.6)
    runner = OptimizerRunner(engine, spec)
    weights, state = weights_and_state(name, 19)
    gradient = np.zeros_like(weights)
    for step in range(1, 200):
        runner.apply([Update(weights, weights, state, gradient, 1.0, RATE, step)])
        sizes = np.abs(state)
        assert (sizes[sizes > 0] >= np.finfo(np.float32).smallest_normal).all()
    assert not np.any(state)


@pytest.mark.parametrize("name", OPTIMIZERS[1:])
@pytest.mark.parametrize("epsilon", [1e-8, 1e-12, 1e-20])
@pytest.mark.parametrize("step", [FLUSH_INTERVAL - 1, FLUSH_INTERVAL])
def test_kernel_and_reference_flush_alike(
    opencl: OpenCLEngine, name: str, epsilon: float, step: int
) -> None:
    if opencl.info.type != "cpu":
        pytest.skip("non-CPU devices always use the reference")
    spec = OptimizerSpec(name, momentum=1, beta1=0.5, beta2=0.5, decay=0.5, epsilon=epsilon)
    edges = [0, 1e-45, 1e-39, 1e-35, np.nextafter(TINY, np.float32(0)), TINY, 2 * TINY, 1, np.nan]
    values = np.array([*edges, *(-edge for edge in edges)], np.float32)
    kernel = OptimizerKernel(opencl.device, spec)
    for shift in range(0, len(values), 2):  # two values at a time are outside the kernel's vectors
        actual = np.tile(np.roll(values, shift), (1 + state_count(name), 1))
        expected = actual.copy()
        gradient = np.full_like(values, -0.0)
        by_kernel, by_reference = (
            Update(weights, weights, tuple(state), gradient, 1.0, RATE, step)
            for weights, *state in (actual, expected)
        )
        kernel.apply([by_kernel], opencl.wait)
        ReferenceOptimizer(spec).apply(by_reference)
        assert np.isnan(actual[:, np.isnan(np.roll(values, shift))]).all()
        for arrays in (actual, expected):
            arrays[np.isnan(arrays)] = np.nan  # their payloads may differ
        np.testing.assert_array_equal(actual.view(np.uint32), expected.view(np.uint32))


@pytest.mark.parametrize("name", ["adagrad", "rmsprop", "adam"])
@pytest.mark.parametrize("epsilon", [1e-8, 1e-14, 1e-20])
def test_flushing_does_not_lengthen_steps(engine: Engine, name: str, epsilon: float) -> None:
    """The squares of these gradients are tiny, but their roots can be far above epsilon."""
    spec = OptimizerSpec(name, epsilon=epsilon)
    runner = OptimizerRunner(engine, spec)
    gradient = np.logspace(-16, -12, 19, dtype=np.float32)
    weights = np.zeros_like(gradient)
    state = tuple(np.zeros_like(gradient) for _ in range(state_count(name)))
    steps = 3 * FLUSH_INTERVAL
    for step in range(1, steps + 1):
        runner.apply([Update(weights, weights, state, gradient, SCALE, RATE, step)])
    exact = textbook_update(spec, np.zeros_like(gradient), [gradient] * steps)
    np.testing.assert_allclose(weights, exact, rtol=1e-4)


def test_bound_is_checked_on_first_step(engine: Engine) -> None:
    runner = OptimizerRunner(engine, OptimizerSpec("momentum"))
    weights, velocity = (np.zeros(8, np.float32) for _ in range(2))
    gradient = np.full(8, BOUND / 2, np.float32)
    assert not runner.apply([Update(weights, weights, (velocity,), gradient, 1.0, 9.0, 1, True)])


@pytest.mark.parametrize("size", [100, 70000])
def test_out_of_place_update_preserves_inputs(engine: Engine, size: int) -> None:
    weights = normal(1, size)
    gradient = normal(2, size)
    out = np.zeros(size, np.float32)
    velocity = np.zeros(size, np.float32)
    saved = weights.copy(), gradient.copy()
    gradient.flags.writeable = weights.flags.writeable = False
    runner = OptimizerRunner(engine, OptimizerSpec("momentum"))
    runner.apply([Update(weights, out, (velocity,), gradient, 1.0, RATE, 1)])
    np.testing.assert_array_equal(weights, saved[0])
    np.testing.assert_array_equal(gradient, saved[1])
    np.testing.assert_array_equal(velocity, gradient)
    np.testing.assert_array_equal(out, weights - np.float32(RATE) * gradient)


def test_large_updates_synchronize_once(opencl: OpenCLEngine) -> None:
    runner = OptimizerRunner(opencl, OptimizerSpec("adam"))
    before = opencl.waits
    run(runner, [40000] * 5, 1)
    assert opencl.waits - before == (1 if opencl.info.type == "cpu" else 0)


def test_mismatching_reference_is_never_used(
    opencl: OpenCLEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    if opencl.info.type != "cpu":
        pytest.skip("non-CPU devices always use the reference")
    real = ReferenceOptimizer.apply

    def off_by_one_bit(reference: ReferenceOptimizer, update: Update) -> None:
        real(reference, update)
        update.out[0] = np.nextafter(update.out[0], np.float32(9))

    monkeypatch.setattr(ReferenceOptimizer, "apply", off_by_one_bit)
    runner = OptimizerRunner(opencl, OptimizerSpec("sgd"))
    assert not runner.reference_matches_kernel
    (result,) = run(runner, [8], 1)
    np.testing.assert_array_equal(
        result[0],
        values_with_zeros(0, 8) - values_with_zeros(100, 8) * np.float32(SCALE) * np.float32(RATE),
    )


def test_invalid_arrays_are_rejected(engine: Engine) -> None:
    runner = OptimizerRunner(engine, OptimizerSpec("momentum"))
    w = normal(1, 8)
    g = normal(2, 8)
    with pytest.raises(KernelError, match="1 state arrays, got 0"):
        runner.apply([Update(w, w, (), g, 1.0, RATE, 1)])
    with pytest.raises(KernelError, match="equal size"):
        runner.apply([Update(w, w, (g,), g[:7], 1.0, RATE, 1)])
    with pytest.raises(KernelError, match="equal size"):
        runner.apply([Update(w, w, (g,), g.astype(float), 1.0, RATE, 1)])
    with pytest.raises(KernelError, match="unknown optimizer 'lion'"):
        OptimizerSpec("lion")


def weights_and_state(name: str, size: int = 30000) -> tuple[np.ndarray, tuple[np.ndarray, ...]]:
    """Return random weights and a plausible nonzero optimizer state."""
    count = state_count(name)
    return normal(1, size), tuple(np.square(normal(2 + one, size)) for one in range(count))


@pytest.mark.parametrize("name", OPTIMIZERS)
@pytest.mark.parametrize("bounded", [False, True])
@pytest.mark.parametrize("size", [50, 200_000])
def test_non_finite_update_is_rolled_back(
    engine: Engine, name: str, bounded: bool, size: int
) -> None:
    """If one of two updates in a call overflows or hits a NaN, both are rolled back."""
    runner = OptimizerRunner(engine, OptimizerSpec(name))
    faults: list[tuple[float, float]] = [(np.nan, 1), (np.inf, 1), (-np.inf, 0.5), (1, np.inf)]
    if name in ("sgd", "momentum", "nesterov"):
        faults += [(3e38, 1e10), (1, 1e300)]
    for value, scale in faults:
        good = weights_and_state(name, 1000)
        bad = weights_and_state(name, size)
        gradients = [normal(9, 1000), normal(9, size)]
        gradients[1][size - 3] = value
        before = [array.copy() for _, state in (good, bad) for array in state]
        updates = [
            Update(weights, np.empty_like(weights), state, gradient, scale, RATE, 1, bounded)
            for (weights, state), gradient in zip((good, bad), gradients, strict=True)
        ]
        updates[1].bounded = False  # this update is not bounded
        with pytest.raises(NotFinite, match=name):
            runner.apply(updates)
        for array, saved in zip((*good[1], *bad[1]), before, strict=True):
            np.testing.assert_array_equal(array, saved)


@pytest.mark.parametrize("name", OPTIMIZERS)
@pytest.mark.parametrize("size", [50, 200_000])
def test_large_finite_values_are_accepted(engine: Engine, name: str, size: int) -> None:
    runner = OptimizerRunner(engine, OptimizerSpec(name))
    weights, state = weights_and_state(name, size)
    gradient = np.full(size, 1e18, np.float32)
    out = np.empty_like(weights)
    assert not runner.apply([Update(weights, out, state, gradient, 1.0, RATE, 1)])
    assert np.isfinite(out).all()
    assert all(np.isfinite(array).all() for array in state)


@pytest.mark.parametrize("name", OPTIMIZERS[1:])
@pytest.mark.parametrize("size", [50, 200_000])
def test_bounded_values_with_safe_hyperparameters_stay_finite(
    engine: Engine, name: str, size: int
) -> None:
    """Checks the worst case for which `OptimizerRunner.apply` skips the state backup."""
    for weight_decay in (0.0, optimizers.MAX_SAFE_FACTOR):
        spec = OptimizerSpec(
            name,
            momentum=1.0,
            beta1=optimizers.MAX_SAFE_BETA1,
            beta2=0.0,
            decay=0.0,
            epsilon=optimizers.MIN_SAFE_EPSILON,
            weight_decay=weight_decay,
        )
        runner = OptimizerRunner(engine, spec)
        largest = np.float32(BOUND / 2 / size**0.5)  # small enough to pass `is_bounded`
        weights = np.full(size, -largest, np.float32)
        gradient = np.full(size, largest, np.float32)
        gradient[::2] = 1e-20
        state = tuple(np.zeros(size, np.float32) for _ in range(state_count(name)))
        bounded = True
        for step in range(1, optimizers.BOUND_CHECK_INTERVAL + 2):
            if not bounded:
                break
            largest_safe = optimizers.MAX_SAFE_FACTOR
            bounded = runner.apply(
                [
                    Update(
                        weights, weights, state, gradient, largest_safe, largest_safe, step, bounded
                    )
                ]
            )
            assert np.isfinite(weights).all()


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_kernel_and_reference_agree_on_finiteness(
    opencl: OpenCLEngine, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    runner = OptimizerRunner(opencl, OptimizerSpec(name, weight_decay=0.01))

    def is_finite(magnitude: float, scale: float) -> bool:
        weights, state = weights_and_state(name, 100)
        gradient = normal(7, 100) * np.float32(magnitude)
        try:
            runner.apply([Update(weights, weights, state, gradient, scale, RATE, 3)])
        except NotFinite:
            return False
        return True

    verdicts = []
    for below in (0, 1 << 40):
        monkeypatch.setattr(optimizers, "REFERENCE_THRESHOLDS", (below,) * 3)
        cases = [(10.0**a, 10.0**b) for a in range(1, 38, 3) for b in (-3, 0, 1, 10, 30, 300)]
        verdicts.append([is_finite(*case) for case in cases])
    assert verdicts[0] == verdicts[1]
    assert set(verdicts[0]) == {True, False}


@pytest.mark.parametrize("name", OPTIMIZERS)
@pytest.mark.integration
def test_fifty_steps_match_pytorch(engine: Engine, name: str) -> None:
    torch = pytest.importorskip("torch", reason="PyTorch is not installed")
    decay = 0.01
    spec = OptimizerSpec(name, weight_decay=decay, epsilon=1e-6)
    runner = OptimizerRunner(engine, spec)
    size = 300
    weights = normal(1, size)
    theirs = torch.nn.Parameter(torch.from_numpy(weights.copy()))
    kinds = {
        "sgd": lambda parameters: torch.optim.SGD(parameters, 0.02, weight_decay=decay),
        "momentum": lambda parameters: torch.optim.SGD(parameters, 0.02, 0.9, weight_decay=decay),
        "nesterov": lambda parameters: torch.optim.SGD(
            parameters, 0.02, 0.9, weight_decay=decay, nesterov=True
        ),
        "adagrad": lambda parameters: torch.optim.Adagrad(
            parameters, 0.02, eps=1e-6, weight_decay=decay
        ),
        "rmsprop": lambda parameters: torch.optim.RMSprop(
            parameters, 0.02, eps=1e-6, weight_decay=decay
        ),
        "adam": lambda parameters: torch.optim.Adam(parameters, 0.02, eps=1e-6, weight_decay=decay),
        "adamw": lambda parameters: torch.optim.AdamW(
            parameters, 0.02, eps=1e-6, weight_decay=decay
        ),
    }
    optimizer = kinds[name]([theirs])
    state = tuple(np.zeros(size, np.float32) for _ in range(state_count(name)))
    for step in range(1, 51):
        gradient = normal(step + 1, size)
        runner.apply([Update(weights, weights, state, gradient, 1.0, 0.02, step)])
        theirs.grad = torch.from_numpy(gradient)
        optimizer.step()
    expected = theirs.detach().numpy()
    np.testing.assert_allclose(weights, expected, atol=1e-5 * np.abs(expected).max())


def test_kept_buffers_see_new_contents_and_keep_no_array_alive(
    opencl: OpenCLEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    if opencl.info.type != "cpu":
        pytest.skip("non-CPU devices always use the reference")
    kernel = OptimizerKernel(opencl.device, OptimizerSpec("sgd"))
    memory = np.zeros((3, 50_000), np.float32)
    kernel.apply([Update(memory[0], memory[1], (), memory[2], 1.0, 1.0, 1)], opencl.wait)
    if opencl.info.platform == POCL:
        monkeypatch.setattr(opencl.device, "host_buffer", None)
    memory[0] = 5
    memory[2] = 2
    kernel.apply([Update(memory[0], memory[1], (), memory[2], 1.0, 1.0, 1)], opencl.wait)
    assert (memory[1] == 3).all()
    reference = weakref.ref(memory)
    del memory
    assert reference() is None


def test_kept_launches_are_not_confused_when_arrays_change_roles(
    opencl: OpenCLEngine, rng: np.random.Generator
) -> None:
    if opencl.info.type != "cpu":
        pytest.skip("non-CPU devices always use the reference")
    spec = OptimizerSpec("momentum")
    kernel = OptimizerKernel(opencl.device, spec)
    reference = ReferenceOptimizer(spec)
    actual = np.zeros((3, 4, 48), np.float32)

    def update_of(arrays: np.ndarray, size: int, role: str, rate: float) -> Update:
        weights, state, gradient, spare = arrays[:, :size]
        gradient.flags.writeable = False
        update = Update(weights, weights, (state,), gradient, 1.0, rate, 1)
        setattr(update, role, (spare,) if role.endswith("state") else spare)
        return update

    roles = "weights", "out", "gradient", "addend", "state", "old_state"
    for step in range(120):
        actual[...] = rng.standard_normal(actual.shape)
        expected = actual.copy()
        settings = rng.choice((20, 48)), rng.choice(roles), rng.random()
        chosen = rng.permutation(3)[: 1 + step // 40]  # three updates outgrow a buffer
        largest = kernel.apply([update_of(actual[i], *settings) for i in chosen], opencl.wait)
        for index in chosen:
            reference.apply(update_of(expected[index], *settings))
        np.testing.assert_allclose(actual, expected, atol=1e-5)
        updates = [update_of(actual[index], *settings) for index in chosen]
        assert largest == float_bits(np.abs([(one.out, *one.state) for one in updates]).max())
