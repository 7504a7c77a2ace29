"""Learn to balance a pole with one learner and three actors, using NumPy alone.

The learner publishes each policy as a version of a table. The actors play episodes with the newest
version, and send them back through a queue. Start a shard, and then this script:

    paramserver start --embedded --listen 127.0.0.1:7000
    python examples/cartpole.py 127.0.0.1:7000

If you interrupt the script and run it again, it continues from the last version. To start over:

    paramserver tables drop cartpole --join 127.0.0.1:7000
"""

import multiprocessing
import sys

import numpy as np

import paramserver

ACTORS = 3  # the processes that play episodes
EPISODES = 32  # the episodes that an actor plays side by side
MAX_STEPS = 500  # the length at which an episode is cut off
SOLVED = 475  # the mean length of an episode at which training ends
MAX_LAG = 4  # episodes of a policy that is more versions behind are discarded
STEP_SIZE = 0.3
DISCOUNT = 0.99
STATE_SCALE = np.array([2.4, 2.0, 0.2, 1.0])


def simulate(states, go_right):
    """Advance carts, [episodes, 4], by 20 ms (Barto, Sutton and Anderson 1983)."""
    _, speed, angle, spin = states.T
    sin = np.sin(angle)
    cos = np.cos(angle)
    push = (np.where(go_right, 10, -10) + 0.05 * spin**2 * sin) / 1.1
    angular = (9.8 * sin - cos * push) / (0.5 * (4 / 3 - 0.1 * cos**2 / 1.1))
    linear = push - 0.05 * angular * cos / 1.1
    return states + 0.02 * np.stack([speed, linear, spin, angular], axis=1)


def policy(weights, observations):
    """Return the probability of pushing each cart to the right."""
    return 0.5 + 0.5 * np.tanh(observations @ weights / 2)


def play(weights, random):
    """Return the observations, actions and rewards of some episodes, each [steps, episodes, ...]."""
    states = random.uniform(-0.05, 0.05, (EPISODES, 4))
    upright = np.ones(EPISODES, bool)
    steps = []
    while upright.any() and len(steps) < MAX_STEPS:
        observations = states / STATE_SCALE
        actions = random.random(EPISODES) < policy(weights, observations)
        steps.append((observations, actions, upright.astype(float)))
        states[upright] = simulate(states, actions)[upright]
        upright &= (abs(states[:, 0]) < 2.4) & (abs(states[:, 2]) < np.radians(12))
    return [np.array(column) for column in zip(*steps, strict=True)]


def policy_gradient(weights, observations, actions, rewards):
    """Return the direction of the REINFORCE gradient (Williams 1992)."""
    returns = rewards.copy()
    for step in reversed(range(len(returns) - 1)):
        returns[step] += DISCOUNT * returns[step + 1]
    baseline = returns.sum(axis=1, keepdims=True) / rewards.sum(axis=1, keepdims=True)
    scores = rewards * (returns - baseline) * (actions - policy(weights, observations))
    gradient = np.tensordot(scores, observations, 2)
    return gradient / (np.linalg.norm(gradient) + 1e-8)


def act(address, queue):
    """Play with the newest policy, and then wait for a newer one."""
    random = np.random.default_rng()
    with paramserver.connect_sync(address) as client:
        table = client.open_table("cartpole")
        version = table.pull_version()
        while version is not None:  # None: the learner has been silent for a minute
            queue.put((version.number, play(version.weights, random)))
            version = table.wait_for_version(newer_than=version.number, timeout=60)


def learn(table, queue):
    """Improve the policy with the actors' episodes, until it balances the pole."""
    number, weights = table.pull_version()
    while True:
        played, (observations, actions, rewards) = queue.get(timeout=60)
        length = rewards.sum() / EPISODES
        if length >= SOLVED:
            print(f"solved: version {played} balances for {length:.0f} steps")
            return
        if number - played <= MAX_LAG:
            weights += STEP_SIZE * policy_gradient(weights, observations, actions, rewards)
            number = table.publish(weights)
            if number % 10 == 0:
                print(f"version {number}: {length:.0f} steps per episode")


def main(address):
    """Start the actors, which end with this process, and run the learner."""
    context = multiprocessing.get_context("spawn")
    queue = context.Queue(ACTORS)
    with paramserver.connect_sync(address) as client:
        table = client.create_table("cartpole", np.zeros(4), versioned=True, exist_ok=True)
        for _ in range(ACTORS):
            context.Process(target=act, args=(address, queue), daemon=True).start()
        learn(table, queue)


if __name__ == "__main__":
    main(sys.argv[1] if len(sys.argv) > 1 else "127.0.0.1:7000")
