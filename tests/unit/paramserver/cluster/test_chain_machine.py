"""Chain replication under lost, duplicated and delayed messages, crashes and stale maps."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from itertools import pairwise, permutations
from random import Random

from hypothesis import Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from paramserver.base.identity import PeerId
from paramserver.cluster.chain import (
    READ_LEASE_DURATION,
    ChangeBatch,
    Position,
    Replica,
    ReplicaRole,
)
from paramserver.errors import Moved, NotReady

PICK = st.integers(0, 999)
FAULT = st.booleans()


@dataclass(frozen=True)
class Map:
    """One version of the chain, and its joining replica."""

    chain_version: int
    chain: tuple[PeerId, ...]
    joining: PeerId | None = None
    handoff: bool = False

    @property
    def members(self) -> tuple[PeerId, ...]:
        return self.chain + ((self.joining,) if self.joining is not None else ())

    def position(self, who: PeerId) -> Position:
        members = self.members
        at = members.index(who)
        successor = members[at + 1] if at + 1 < len(members) else None
        if who == self.joining:
            return Position(self.chain_version, ReplicaRole.JOINING)
        role = ReplicaRole.BACKUP if at else ReplicaRole.PRIMARY
        successor_joining = successor is not None and successor == self.joining
        return Position(self.chain_version, role, successor, successor_joining, at, self.handoff)


@dataclass(eq=False)
class Member:
    """A live replica and its log; it may have a stale map."""

    replica: Replica[int]
    log: list[int] = field(default_factory=list)
    pending_acks: list[tuple[Member, ChangeBatch[int], int]] = field(default_factory=list)
    """Received batches that it has not acknowledged: (sender, batch, awaited batch_seq)."""


class Chains(RuleBasedStateMachine):
    """The leader reconfigures the chain arbitrarily, and each replica learns of it eventually.

    ``promised`` maps each change that clients have seen to the time when they first saw it.
    """

    def __init__(self) -> None:
        super().__init__()
        self.now = 0.0
        self.changes = 0
        self.promised: dict[int, float] = {}
        self.members: dict[PeerId, Member] = {}
        self.wire: list[tuple[Member, PeerId, ChangeBatch[int], list[int]]] = []
        self.peers = 3
        first = Map(1, tuple(PeerId(f"peer-{at}", 1) for at in range(3)))
        self.maps = [first]
        for who in first.chain:
            self.members[who] = Member(Replica(first.position(who)))

    @property
    def map(self) -> Map:
        return self.maps[-1]

    def pick_member(self, pick: int) -> Member:
        return list(self.members.values())[pick % len(self.members)]

    # Clients

    @rule(pick=PICK, fault=FAULT)
    def push(self, pick: int, fault: bool) -> None:
        """Push to any replica that accepts it, including a deposed primary."""
        member = self.pick_member(pick)
        try:
            number = member.replica.append(self.changes)
        except Moved:
            return
        member.log.append(self.changes)
        assert number == len(member.log)
        self.changes += 1

    @rule(pick=PICK, fault=FAULT)
    def read(self, pick: int, fault: bool) -> None:
        self.pick_member(pick).replica.request_ack()

    @invariant()
    def expose_committed(self) -> None:
        """Expose to clients everything that a primary is allowed to expose."""
        for member in self.members.values():
            replica = member.replica
            if replica.position.role is not ReplicaRole.PRIMARY:
                continue
            committed = member.log[: replica.commit_index]
            if replica.has_read_lease(self.now):
                old = {
                    one for one, at in self.promised.items() if at < self.now - READ_LEASE_DURATION
                }
                assert old <= {*committed}, "a read misses a change committed more than a lease ago"
            for change in committed:
                self.promised.setdefault(change, self.now)

    # Batches

    @rule(pick=PICK, fault=FAULT)
    def send(self, pick: int, fault: bool) -> None:
        member = self.pick_member(pick)
        batch = member.replica.next_batch(self.now)
        if batch is not None:
            successor = member.replica.position.successor
            assert successor is not None
            self.wire.append((member, successor, batch, member.log[:]))

    @rule(pick=PICK, fault=FAULT)
    def deliver(self, pick: int, fault: bool) -> None:
        """Deliver any in-flight batch; with ``fault`` it stays in flight as a duplicate."""
        if not self.wire:
            return
        at = pick % len(self.wire)
        sender, to, batch, log = self.wire[at] if fault else self.wire.pop(at)
        member = self.members.get(to)
        if member is None:
            return
        before = member.replica.last_index if not member.replica.position.handoff else 0
        try:
            new = member.replica.receive(batch)
        except Moved, NotReady:
            sender.replica.on_failure(batch)
            return
        if new is not None and batch.prev_index is None:
            member.log = log
        elif new is not None:
            member.log += new
        assert len(member.log) == member.replica.last_index >= before
        member.pending_acks.append((sender, batch, member.replica.request_ack()))

    @rule(pick=PICK, fault=FAULT)
    def acknowledge(self, pick: int, fault: bool) -> None:
        """Send a replica's pending acks; with ``fault`` they are lost."""
        member = self.pick_member(pick)
        for one in member.pending_acks[:]:
            sender, batch, batch_seq = one
            if batch.chain_version != member.replica.position.chain_version:
                member.pending_acks.remove(one)
                sender.replica.on_failure(batch)
            elif member.replica.is_acked(batch_seq):
                member.pending_acks.remove(one)
                (sender.replica.on_failure if fault else sender.replica.on_ack)(batch)

    @rule(pick=PICK, fault=FAULT)
    def time_out(self, pick: int, fault: bool) -> None:
        """Time a batch out: the sender does not know whether it arrived."""
        if self.wire:
            sender, _, batch, _ = self.wire[pick % len(self.wire)]
            sender.replica.on_failure(batch)

    @rule(pick=PICK, fault=FAULT)
    def wait(self, pick: int, fault: bool) -> None:
        self.now += pick / 1000 * READ_LEASE_DURATION

    # The leader

    def write(self, chain: tuple[PeerId, ...], joining: PeerId | None) -> None:
        handoff = self.map.handoff and len(chain) > 1
        self.maps.append(Map(self.map.chain_version + 1, chain, joining, handoff))

    @rule(pick=PICK, fault=FAULT)
    def reorder(self, pick: int, fault: bool) -> None:
        """Start a handoff to any order of the members."""
        if len(self.map.chain) > 1:
            orders = [*permutations(self.map.chain)]
            self.write(orders[pick % len(orders)], self.map.joining)
            self.maps[-1] = replace(self.map, handoff=True)

    @rule(pick=PICK, fault=FAULT)
    def remove(self, pick: int, fault: bool) -> None:
        """Remove any replica but the last one from the chain; with ``fault`` it also dies."""
        who = self.map.members[pick % len(self.map.members)]
        if self.map.chain == (who,):
            return
        chain = tuple(one for one in self.map.chain if one != who)
        self.write(chain, self.map.joining if who != self.map.joining else None)
        if fault:
            self.members.pop(who, None)

    @rule(pick=PICK, fault=FAULT)
    def add_joining(self, pick: int, fault: bool) -> None:
        """Add a joining replica: a new peer or, with ``fault``, a removed one that is alive."""
        if self.map.joining is not None or len(self.map.chain) > 2:
            return
        outside = [who for who in self.members if who not in self.map.members]
        if fault and outside:
            joining = outside[pick % len(outside)]
        else:
            joining = PeerId(f"peer-{self.peers}", 1)
            self.peers += 1
        self.write(self.map.chain, joining)

    @rule(pick=PICK, fault=FAULT)
    def promote(self, pick: int, fault: bool) -> None:
        """Promote the joining replica or end the handoff, if a successor has caught up."""
        replica = self.pick_member(pick).replica
        joining = self.map.joining
        if replica.successor_caught_up and replica.position.chain_version == self.map.chain_version:
            if replica.position.successor_joining:
                assert joining == replica.position.successor is not None
                self.write((*self.map.chain, joining), None)
            else:
                self.maps.append(Map(self.map.chain_version + 1, self.map.chain, joining))

    @rule(pick=PICK, fault=FAULT)
    def learn(self, pick: int, fault: bool) -> None:
        """Give a peer the newest map or, with ``fault``, the previous one."""
        peers = [*dict.fromkeys((*self.members, *self.map.members))]
        self.apply_map(peers[pick % len(peers)], self.maps[-2:][0] if fault else self.map)

    def apply_map(self, who: PeerId, cluster_map: Map) -> None:
        member = self.members.get(who)
        if who not in cluster_map.members:
            if (
                member is not None
                and cluster_map.chain_version > member.replica.position.chain_version
            ):
                member.log = []
                member.pending_acks = []
                del self.members[who]  # the replica and its data are gone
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

    # Invariants

    @rule(random=st.randoms(use_true_random=True), steps=st.integers(1, 300))
    def random_walk(self, random: Random, steps: int) -> None:
        """Run many random events, since some bugs need long histories."""
        for _ in range(steps):
            happen = random.choice(EVENTS)
            happen(self, random.randrange(1000), random.random() < 0.2)
            self.expose_committed()
            self.every_member_has_all_exposed_changes()

    @invariant()
    def every_member_has_all_exposed_changes(self) -> None:
        logs = [self.members[who].log for who in self.map.chain if who in self.members]
        for log in logs:
            assert self.promised.keys() <= {*log}
            assert len({*log}) == len(log), "a change was applied twice"
        for earlier, later in pairwise(logs) if not self.map.handoff else ():
            assert earlier[: len(later)] == later

    def teardown(self) -> None:
        """Check liveness: without further faults, pushes commit and the joining replica is promoted."""
        if all(who not in self.members for who in self.map.chain):
            return
        alive = tuple(who for who in self.map.chain if who in self.members)
        self.write(alive, self.map.joining)
        for _ in range(3):
            pushed = self.changes
            for _ in range(12):
                self.exchange()
            for pick in range(len(self.members)):
                self.promote(pick, fault=False)
        assert self.map.joining is None, "the joining replica was not promoted"
        assert not self.map.handoff, "the handoff did not end"
        first = self.members[self.map.chain[0]]
        assert first.log[first.replica.commit_index - 1] >= pushed, "new changes were not committed"

    def exchange(self) -> None:
        """Let every peer learn the map, push, and send and acknowledge a batch."""
        for who in [*self.members, *self.map.members]:
            self.apply_map(who, self.map)
        for pick in range(len(self.members)):
            self.send(pick, fault=False)
            self.push(pick, fault=False)
        while self.wire:
            self.deliver(0, fault=False)
        for pick in range(len(self.members)):
            self.acknowledge(pick, fault=False)
        pending_acks = [
            batch for member in self.members.values() for _, batch, _ in member.pending_acks
        ]
        for member in self.members.values():
            sent = member.replica._in_flight
            if sent is not None and sent[0] not in pending_acks:
                member.replica.on_failure(sent[0])


EVENTS: list[Callable[[Chains, int, bool], None]] = [
    *[Chains.send, Chains.deliver, Chains.acknowledge] * 6,
    *[Chains.push, Chains.learn, Chains.promote] * 3,
    *[Chains.read, Chains.wait, Chains.time_out, Chains.remove, Chains.add_joining],
    Chains.reorder,
]
"""The possible events, repeated in proportion to their probability."""

TestChains = Chains.TestCase
TestChains.settings = settings(
    max_examples=100,
    stateful_step_count=20,
    deadline=None,
    phases=[Phase.generate, Phase.shrink],  # the explain phase would exceed the test timeout
)
