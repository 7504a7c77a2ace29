"""Chains under lost, repeated and late messages, members that die, and maps that arrive late."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import pairwise
from random import Random

from hypothesis import Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from paramserver.base.identity import PeerId
from paramserver.cluster.chain import READ_LEASE_DURATION, Batch, Position, Replica, ReplicaRole
from paramserver.errors import Moved, NotReady

PICK, ODD = st.integers(0, 999), st.booleans()


@dataclass(frozen=True)
class Map:
    """The chain under one chain version, and the newcomer that is being filled."""

    chain_version: int
    chain: tuple[PeerId, ...]
    joining: PeerId | None = None

    @property
    def members(self) -> tuple[PeerId, ...]:
        return self.chain + ((self.joining,) if self.joining is not None else ())

    def position(self, who: PeerId) -> Position:
        members = self.members
        at = members.index(who)
        following = members[at + 1] if at + 1 < len(members) else None
        if who == self.joining:
            return Position(self.chain_version, ReplicaRole.JOINING)
        role = ReplicaRole.BACKUP if at else ReplicaRole.PRIMARY
        successor_joining = following is not None and following == self.joining
        return Position(self.chain_version, role, following, successor_joining)


@dataclass(eq=False)
class Member:
    """A member that lives, and what it holds; it may know an old map."""

    replica: Replica[int]
    log: list[int] = field(default_factory=list)
    owed: list[tuple[Member, Batch[int], int]] = field(default_factory=list)
    """The batches that it took and has not answered: their sender, and the turn that it waits for."""


class Chains(RuleBasedStateMachine):
    """A leader changes the chain as it likes, and each member learns of it some day.

    ``promised`` has the changes that clients and readers were told of, each with the first time.
    """

    def __init__(self) -> None:
        super().__init__()
        self.now = 0.0
        self.changes = 0
        self.promised: dict[int, float] = {}
        self.members: dict[PeerId, Member] = {}
        self.wire: list[tuple[Member, PeerId, Batch[int], list[int]]] = []
        self.peers = 3
        first = Map(1, tuple(PeerId(f"peer-{at}", 1) for at in range(3)))
        self.maps = [first]
        for who in first.chain:
            self.members[who] = Member(Replica(first.position(who)))

    @property
    def map(self) -> Map:
        return self.maps[-1]

    def some(self, pick: int) -> Member:
        return list(self.members.values())[pick % len(self.members)]

    # Clients

    @rule(pick=PICK, odd=ODD)
    def push(self, pick: int, odd: bool) -> None:
        """Push to whoever takes it: a deposed primary, too."""
        member = self.some(pick)
        try:
            number = member.replica.append(self.changes)
        except Moved:
            return
        member.log.append(self.changes)
        assert number == len(member.log)
        self.changes += 1

    @rule(pick=PICK, odd=ODD)
    def read(self, pick: int, odd: bool) -> None:
        self.some(pick).replica.request_ack()

    @invariant()
    def answer_clients(self) -> None:
        """Tell clients and readers all that a primary may tell them."""
        for member in self.members.values():
            replica = member.replica
            if replica.position.role is not ReplicaRole.PRIMARY:
                continue
            settled = member.log[: replica.commit_index]
            if replica.has_read_lease(self.now):
                old = {
                    one for one, at in self.promised.items() if at < self.now - READ_LEASE_DURATION
                }
                assert old <= {*settled}, "a reader misses what was settled long ago"
            for change in settled:
                self.promised.setdefault(change, self.now)

    # Batches

    @rule(pick=PICK, odd=ODD)
    def send(self, pick: int, odd: bool) -> None:
        member = self.some(pick)
        batch = member.replica.next_batch(self.now)
        if batch is not None:
            successor = member.replica.position.successor
            assert successor is not None
            self.wire.append((member, successor, batch, member.log[:]))

    @rule(pick=PICK, odd=ODD)
    def arrive(self, pick: int, odd: bool) -> None:
        """Have a batch arrive, in any order; an odd one may arrive again."""
        if not self.wire:
            return
        at = pick % len(self.wire)
        sender, to, batch, log = self.wire[at] if odd else self.wire.pop(at)
        member = self.members.get(to)
        if member is None:
            return
        before = member.replica.last_index
        try:
            new = member.replica.receive(batch)
        except (Moved, NotReady):
            sender.replica.on_failure(batch)
            return
        if new is not None and batch.prev_index is None:
            member.log = log
        elif new is not None:
            member.log += new
        assert len(member.log) == member.replica.last_index >= before
        member.owed.append((sender, batch, member.replica.request_ack()))

    @rule(pick=PICK, odd=ODD)
    def answer(self, pick: int, odd: bool) -> None:
        """Have a member answer what it can; odd answers are lost."""
        member = self.some(pick)
        for one in member.owed[:]:
            sender, batch, batch_seq = one
            if batch.chain_version != member.replica.position.chain_version:
                member.owed.remove(one)
                sender.replica.on_failure(batch)
            elif member.replica.is_acked(batch_seq):
                member.owed.remove(one)
                (sender.replica.on_failure if odd else sender.replica.on_ack)(batch)

    @rule(pick=PICK, odd=ODD)
    def give_up(self, pick: int, odd: bool) -> None:
        """End a link: the sender does not know whether its batch arrived."""
        if self.wire:
            sender, _, batch, _ = self.wire[pick % len(self.wire)]
            sender.replica.on_failure(batch)

    @rule(pick=PICK, odd=ODD)
    def wait(self, pick: int, odd: bool) -> None:
        self.now += pick / 1000 * READ_LEASE_DURATION

    # The leader

    def write(self, chain: tuple[PeerId, ...], joining: PeerId | None) -> None:
        self.maps.append(Map(self.map.chain_version + 1, chain, joining))

    @rule(pick=PICK, odd=ODD)
    def remove(self, pick: int, odd: bool) -> None:
        """Take a member out, whether it lives or not; the last one of the chain stays."""
        who = self.map.members[pick % len(self.map.members)]
        if self.map.chain == (who,):
            return
        chain = tuple(one for one in self.map.chain if one != who)
        self.write(chain, self.map.joining if who != self.map.joining else None)
        if odd:
            self.members.pop(who, None)

    @rule(pick=PICK, odd=ODD)
    def fill(self, pick: int, odd: bool) -> None:
        """Have a newcomer filled, or an odd member that was taken out and lives."""
        if self.map.joining is not None or len(self.map.chain) > 2:
            return
        outside = [who for who in self.members if who not in self.map.members]
        if odd and outside:
            joining = outside[pick % len(outside)]
        else:
            joining = PeerId(f"peer-{self.peers}", 1)
            self.peers += 1
        self.write(self.map.chain, joining)

    @rule(pick=PICK, odd=ODD)
    def join(self, pick: int, odd: bool) -> None:
        """Take a report that a newcomer is filled."""
        replica, joining = self.some(pick).replica, self.map.joining
        if replica.successor_caught_up and replica.position.chain_version == self.map.chain_version:
            assert joining == replica.position.successor is not None
            self.write((*self.map.chain, joining), None)

    @rule(pick=PICK, odd=ODD)
    def learn(self, pick: int, odd: bool) -> None:
        """Give a peer the newest map; an odd one gets the map before."""
        peers = [*dict.fromkeys((*self.members, *self.map.members))]
        self.tell(peers[pick % len(peers)], self.maps[-2:][0] if odd else self.map)

    def tell(self, who: PeerId, cluster_map: Map) -> None:
        member = self.members.get(who)
        if who not in cluster_map.members:
            if (
                member is not None
                and cluster_map.chain_version > member.replica.position.chain_version
            ):
                member.log, member.owed = [], []
                del self.members[who]  # what it held is gone, as is the member
            return
        position = cluster_map.position(who)
        if member is None:
            if position.role is ReplicaRole.JOINING:
                self.members[who] = Member(Replica(position))
            return
        if position.chain_version > member.replica.position.chain_version:
            member.replica.reconfigure(position)
            if position.role is ReplicaRole.JOINING:
                member.log = []

    # What must hold

    @rule(random=st.randoms(use_true_random=True), steps=st.integers(1, 300))
    def live(self, random: Random, steps: int) -> None:
        """Have anything happen, many times: some faults show late."""
        for _ in range(steps):
            happen = random.choice(EVENTS)
            happen(self, random.randrange(1000), random.random() < 0.2)
            self.answer_clients()
            self.no_member_of_the_chain_lacks_what_was_promised()

    @invariant()
    def no_member_of_the_chain_lacks_what_was_promised(self) -> None:
        logs = [self.members[who].log for who in self.map.chain if who in self.members]
        for log in logs:
            assert self.promised.keys() <= {*log}
            assert len({*log}) == len(log), "a change was taken twice"
        for earlier, later in pairwise(logs):
            assert earlier[: len(later)] == later

    def teardown(self) -> None:
        """Have every message arrive from now on: what is pushed is settled, and a newcomer joins."""
        if all(who not in self.members for who in self.map.chain):
            return
        alive = tuple(who for who in self.map.chain if who in self.members)
        self.write(alive, self.map.joining)
        for _ in range(2):
            pushed = self.changes
            for _ in range(12):
                self.exchange()
            for pick in range(len(self.members)):
                self.join(pick, odd=False)
        assert self.map.joining is None, "a newcomer joins"
        first = self.members[self.map.chain[0]]
        assert first.log[first.replica.commit_index - 1] >= pushed, "the chain settles what comes"

    def exchange(self) -> None:
        """Have every peer learn the map, push, and send and answer a batch."""
        for who in [*self.members, *self.map.members]:
            self.tell(who, self.map)
        for pick in range(len(self.members)):
            self.send(pick, odd=False)
            self.push(pick, odd=False)
        while self.wire:
            self.arrive(0, odd=False)
        for pick in range(len(self.members)):
            self.answer(pick, odd=False)
        owed = [batch for member in self.members.values() for _, batch, _ in member.owed]
        for member in self.members.values():
            sent = member.replica._in_flight
            if sent is not None and sent[0] not in owed:
                member.replica.on_failure(sent[0])


EVENTS: list[Callable[[Chains, int, bool], None]] = [
    *[Chains.send, Chains.arrive, Chains.answer] * 6,
    *[Chains.push, Chains.learn, Chains.join] * 3,
    *[Chains.read, Chains.wait, Chains.give_up, Chains.remove, Chains.fill],
]
"""What happens in a chain, as often as it is drawn."""

TestChains = Chains.TestCase
TestChains.settings = settings(
    max_examples=100,
    stateful_step_count=20,
    deadline=None,
    phases=[Phase.generate, Phase.shrink],  # to explain a failure takes longer than a test may
)
