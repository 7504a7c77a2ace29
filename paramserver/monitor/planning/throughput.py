"""Predicts a run's throughput on equal machines, and names its bottleneck.

Each mode repeats an `Exchange`. An exchange takes as long as the largest of several lower bounds. These
are the duration of its critical path, and the times for which it occupies the busiest link, the busiest
shard and the scheduler. `docs/concepts/scaling.md` explains them.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Literal, NamedTuple

from paramserver.config import ITEMSIZE, TableRunSpec
from paramserver.monitor.planning.timings import CodecTimings, Link, Timings
from paramserver.monitor.planning.traffic import Cluster, Exchange, exchange_of, total, traffic

REQUEST_SECONDS = 0.0003
"""The CPU time of a request and its reply, at each end."""
BYTE_SECONDS = 1e-9
"""The CPU time to send or to receive a byte over TLS."""
REPORT_SECONDS = 0.0005
"""The scheduler's CPU time for a report, with its replication."""
BURST_EFFICIENCY, RESTART_TRIPS = 0.92, 1
"""Corrections for TCP's behavior with bursts, fitted to `scripts/bench slowlink`.

Transfers that start and stop reach the fraction `BURST_EFFICIENCY` of a link's rate. Each BSP step also
loses `RESTART_TRIPS` round trips until TCP is up to speed again.
"""
NEGLIGIBLE_COMPUTE = 0.1
"""A microbatch's compute time is negligible below this fraction of the time of its transfers.

Noise then makes equal workers seem unequal, so the scheduler may leave some of them out.
"""
FORWARD_SHARE = 1 / 3
"""The forward pass's share of the time of a gradient."""
CHECKSUM_PASSES = 2
"""Copying and hashing a step's result on a replica takes about as long as this many additions."""
OUTER_STEP_PASSES = 6
"""DiLoCo's outer step and its checksum take about as long as this many additions."""

Bottleneck = Literal[
    "compute",
    "codec",
    "requests",
    "worker link",
    "shard link",
    "latency",
    "replication",
    "shard CPU",
    "scheduler",
]


class _Time(dict[Bottleneck, float]):
    """A duration in seconds, broken down by what the time is spent on."""

    def __add__(self, other: _Time) -> _Time:
        return _Time({cause: self.get(cause, 0) + other.get(cause, 0) for cause in self | other})

    def __mul__(self, factor: float) -> _Time:
        return _Time({cause: factor * seconds for cause, seconds in self.items()})

    @property
    def seconds(self) -> float:
        return sum(self.values())

    def hidden_by(self, seconds: float, overlap: float) -> _Time:
        """Return what is left of this time if it is pipelined with another stage of ``seconds``.

        The fraction ``overlap`` of the shorter stage runs during the longer one.
        """
        return self * (1 - overlap * min(seconds / self.seconds, 1)) if self.seconds else self


def _longest(*times: _Time) -> _Time:
    return max(times, key=lambda time: time.seconds)


def _queued(transfers: _Time, delays: _Time, load: _Time, count: int) -> _Time:
    """Estimate the duration of one cycle when ``count`` concurrent cycles share network links.

    A cycle consists of ``transfers``, which use the links, and ``delays``, which do not. ``load`` is
    the time for which all cycles together occupy the busiest link. Transfers queue even before that
    link is saturated, which is modeled by approximate mean value analysis (Schweitzer 1979).
    """
    sending, away = transfers.seconds, delays.seconds
    if not sending or not load.seconds:
        return transfers + delays
    half = (sending + load.seconds * (count - 1) / count - away) / 2
    waiting = half + math.sqrt(half**2 + sending * away) - sending
    return _longest(transfers + delays + load * (waiting / load.seconds), load)


@dataclass(frozen=True, slots=True)
class Prediction:
    """The expected speed of a run.

    Attributes:
        examples_per_second: The throughput in the steady state, between validations.
        compute_share: The fraction of their time for which the workers compute.
        bytes_per_step: The total traffic between all machines for each minibatch of the run's batch
            size.
        bottleneck: What takes the most time.
        seconds: The duration of all epochs, including the transfers at the start and around each
            validation. Starting the peers, loading the data and computing the validation are not
            included.
    """

    examples_per_second: float
    compute_share: float
    bytes_per_step: float
    bottleneck: Bottleneck
    seconds: float


class _Pace(NamedTuple):
    """The speed of a run.

    One ``exchange`` takes ``time``. In it, all workers together train ``examples`` examples and spend
    ``compute`` seconds on computing.
    """

    exchange: Exchange
    time: _Time
    compute: float
    examples: float


def predict(spec: TableRunSpec, cluster: Cluster, link: Link, timings: Timings) -> Prediction:
    """Predict the speed of a run without failures.

    Args:
        spec: The run, for which `is_predictable` must be True.
        cluster: Its machines.
        link: The link of each machine.
        timings: The speed of each machine.
    """
    if spec.diloco is not None:
        pace = _Costs(spec, cluster, cluster.workers, link, timings).diloco()
    elif spec.table.consistency == "bsp":
        workers = min(cluster.workers, spec.table.microbatches)
        # The scheduler leaves out workers that would delay the step, first those without a primary.
        local = min(workers, cluster.shards, spec.table.slices) if cluster.colocated else workers
        sizes = {workers, local}
        if _Costs(spec, cluster, workers, link, timings).has_negligible_compute():
            sizes |= {1 << power for power in range(workers.bit_length())}
        paces = [_Costs(spec, cluster, n, link, timings).bsp() for n in sorted(sizes, reverse=True)]
        pace = min(paces, key=lambda pace: pace.time.seconds)
    else:
        pace = _Costs(spec, cluster, cluster.workers, link, timings).asynchronous()
    seconds, exchange = pace.time.seconds, pace.exchange
    sent = total(traffic(exchange, seconds, link.round_trip)).bytes if cluster.machines > 1 else 0
    rate = pace.examples / seconds
    pauses = _Costs(spec, cluster, exchange.workers, link, timings).pauses()
    return Prediction(
        examples_per_second=rate,
        compute_share=min(pace.compute / (cluster.workers * seconds), 1.0),
        bytes_per_step=sent * spec.batch_size / pace.examples,
        bottleneck=max(pace.time, key=pace.time.__getitem__),
        seconds=spec.epochs * spec.examples / rate + pauses,
    )


def is_predictable(spec: TableRunSpec) -> bool:
    """Return True if the cost model can predict the speed of this run.

    The model does not cover sparse tables, solvers, or local steps in SSP and ASP (except DiLoCo).
    """
    local = spec.mode not in ("gradient", "diloco") and spec.table.consistency != "bsp"
    return not (local or spec.table.rows or spec.uses_solver)


class _Costs:
    """Computes the duration of an exchange among ``workers`` workers, with one method for each mode."""

    def __init__(
        self, spec: TableRunSpec, cluster: Cluster, workers: int, link: Link, timings: Timings
    ) -> None:
        link = link._replace(rate=BURST_EFFICIENCY * link.rate)
        self._spec, self._timings, self._link, self._workers = spec, timings, link, workers
        table = spec.table
        exchange = exchange_of(table, cluster, workers, rounds=spec.diloco is not None)
        self._exchange, self._colocated = exchange, cluster.colocated
        self._codec = (
            timings.codecs[table.compression.codec] if table.compression else CodecTimings()
        )
        self._array = exchange.pulled / link.rate
        # The parts of an array that cross the busiest worker's link, and the busiest shard's.
        on_primary = exchange.local_workers == workers
        self._worker_arrays = 1 - 1 / exchange.primaries if on_primary else 1.0
        remote = workers - 1 if exchange.local_workers == exchange.primaries else workers
        self._shard_arrays = exchange.share * remote
        self._trip = _Time(latency=link.round_trip if self._worker_arrays else 0.0)
        # Backups that are no primary forward the later hops.
        self._hops = exchange.replicas - 1
        forwarded = max(self._hops * exchange.primaries / cluster.shards, min(self._hops, 1))
        self._hop = exchange.share * exchange.replicated / link.rate
        self._replication = forwarded * self._hop
        self._table_bytes = table.size * ITEMSIZE
        # The part of the pulls from other machines that remains when backups serve weights.
        self._pulling = exchange.remote_pulls / exchange.remote_pushes if exchange.served else 1.0
        overlaps = exchange.by_slice and spec.mode == "gradient" and not exchange.compressed
        self._overlap = min(timings.overlap, 1 - 1 / exchange.slices) if overlaps else 0.0

    def has_negligible_compute(self) -> bool:
        """Return True if a BSP microbatch takes far less time than a worker's push and pull."""
        return self._microbatch() < NEGLIGIBLE_COMPUTE * 2 * self._transfer().seconds

    def _microbatch(self) -> float:
        spec, timings = self._spec, self._timings
        examples = spec.batch_size / self._exchange.microbatches
        if spec.local_optimizer is None:
            return timings.gradient(examples)
        return spec.local_steps * timings.local_step(examples)

    def bsp(self) -> _Pace:
        """Predict the speed of a BSP run.

        Each step computes, pushes, updates and gets the new weights, and these phases partly overlap.
        Replication is a part of the last phase if backups serve the weights. Otherwise it runs during
        the next step.
        """
        spec, timings, exchange = self._spec, self._timings, self._exchange
        count, pushes = exchange.microbatches, exchange.pushes / self._workers
        microbatch = self._microbatch()
        own = math.ceil(count / self._workers)
        compute = own * microbatch + (own - pushes) * timings.add
        clips = spec.table.optimizer.clip_norm is not None
        trips = 2 if exchange.compressed and exchange.remote_pulls > 0 else 1
        if clips and (exchange.slices if exchange.by_slice else exchange.primaries) > 1:
            trips += 1
        requests = trips * (exchange.share * exchange.slices if exchange.by_slice else 1)
        if exchange.cluster.machines == 1 and spec.mode == "gradient" and not exchange.compressed:
            requests = 0  # a lone peer applies its own steps, in bursts
        updates = timings.update + (exchange.pushes - 1) * timings.add
        decodes = min(exchange.pushes, 2)
        if exchange.served:  # the workers wait for the backups' replays too
            updates += self._hops * timings.update
            updates += exchange.replicas * CHECKSUM_PASSES * timings.add
            if exchange.replicated < self._table_bytes:
                decodes += self._hops * exchange.pushes
        encodes = pushes + exchange.share if exchange.remote_pulls else pushes
        coding = encodes * self._codec.encode
        coding += (exchange.remote_pulls + exchange.share * decodes) * self._codec.decode
        work = _Time(compute=compute, requests=self._overhead(requests, pushes), codec=coding)
        update = _Time({"shard CPU": exchange.share * updates})
        shard = self._shard_work(requests * self._workers, exchange.pushes - 1, shadows=0)
        transfers = _longest(
            self._bsp_transfers(microbatch, pushes, clips=clips), shard * (1 - self._overlap)
        )
        path = work + update + transfers + self._trip * (trips + RESTART_TRIPS)
        busy = work + (update + shard) * (timings.contention * self._colocated * self._overlap)
        replication = self._shard_link(pushes) + self._chain(1) + self._trip * RESTART_TRIPS
        examples = spec.examples / math.ceil(spec.examples / (spec.batch_size * spec.local_steps))
        time = _longest(path, busy, shard, replication)
        return _Pace(exchange, time, count * microbatch, examples)

    def _bsp_transfers(self, microbatch: float, pushes: float, *, clips: bool) -> _Time:
        """Predict for how long the workers of a BSP step wait for the links.

        Args:
            microbatch: The seconds of one microbatch. A worker's last backward pass hides a part of
                its push, and its first forward pass a part of the weights' return.
            pushes: The number of table-sized arrays that each worker pushes.
            clips: True if no slice is updated before all have arrived.
        """
        exchange, overlap = self._exchange, self._overlap
        push, back = self._transfer() * pushes, self._transfer() * self._pulling
        if exchange.served:
            back += _Time(replication=self._replication)
        else:  # the replies share the shard's link with the start of the replication
            flows = max(exchange.links / exchange.primaries, 1) / max(self._workers - 1, 1)
            back += _Time(
                replication=min(self._replication, flows * self._shard_arrays * self._array)
            )
        push = push.hidden_by((1 - FORWARD_SHARE) * microbatch, overlap)
        back = back.hidden_by(FORWARD_SHARE * microbatch, overlap)
        if exchange.by_slice and not (self._colocated or exchange.compressed or clips):
            # A dedicated shard returns its first slices while it still receives the later ones.
            back = back.hidden_by(push.seconds, 1 - 1 / (exchange.share * exchange.slices))
        return push + back

    def asynchronous(self) -> _Pace:
        """Predict the speed of an SSP or ASP run.

        A worker pushes one minibatch and pulls the weights for another while it computes a third.
        """
        spec, timings, exchange, workers = self._spec, self._timings, self._exchange, self._workers
        gradient = timings.gradient(spec.batch_size)
        shard = self._shard_work(2 * workers, workers, shadows=workers)
        shard += _Time({"shard CPU": exchange.share * workers * timings.update})
        busy = _Time(compute=gradient, requests=self._overhead(3, 1), codec=self._codec.encode)
        busy += self._background(shard)
        array = _Time({"worker link": self._worker_arrays * self._array})
        # A push is acknowledged once it is replicated, and so is its report.
        sent = array + _Time(replication=self._hops * self._hop / min(workers, 2))
        trips = self._trip * 2 + _Time(latency=2 * self._hops * self._link.round_trip)
        push = _queued(sent, trips, self._shard_link(1), workers)
        overlaps = spec.table.consistency == "asp" or spec.staleness > 0
        cycle = (busy + push + array) * (0.5 if overlaps else 1.0)
        time = _longest(busy, push, cycle, shard, _Time(scheduler=workers * REPORT_SECONDS))
        minibatches = float(workers)
        alone = exchange.local_workers == exchange.primaries == exchange.replicas == 1
        if alone and spec.table.consistency == "asp":  # that worker never waits for the network
            minibatches += time.seconds / busy.seconds - 1
        return _Pace(exchange, time, minibatches * gradient, minibatches * spec.batch_size)

    def diloco(self) -> _Pace:
        """Predict the speed of a DiLoCo run.

        If transfers overlap with training, each part of the model has a whole round for its transfer.
        Otherwise the workers wait for the transfers.
        """
        spec, timings, exchange, workers = self._spec, self._timings, self._exchange, self._workers
        assert spec.diloco is not None
        compute = spec.local_steps * timings.local_step(spec.batch_size)
        fragments = min(spec.diloco.fragments, exchange.slices)
        shard = self._shard_work(2 * workers * fragments, workers, shadows=1)
        passes = exchange.replicas * (OUTER_STEP_PASSES + 2 * workers)  # backups repeat the step
        shard += _Time({"shard CPU": exchange.share * passes * timings.add})
        own = 4 * timings.add + self._overhead(2 * fragments, 1)
        busy = _Time(compute=compute, requests=own, codec=self._codec.encode)
        busy += self._background(shard)
        # A fragment is a run of adjacent slices, so only some of the primaries serve it.
        part = min(1 / (fragments * exchange.share), 1.0)
        worker = _Time({"worker link": min(self._worker_arrays * fragments, 1) / fragments})
        links = _longest(worker, _Time({"shard link": part * self._shard_arrays})) * self._array
        sent = links * 2 + _Time(replication=self._hops * part * self._hop)
        delays = self._trip * 2 + _Time(latency=self._hops * self._link.round_trip) + shard * part
        if spec.diloco.overlap:
            path = _longest(busy, _queued(sent, delays, self._shard_link(1), fragments))
        else:
            path = busy + (sent + delays) * fragments
        time = _longest(path, shard)
        examples = workers * spec.local_steps * spec.batch_size
        return _Pace(exchange, time, workers * compute, examples)

    def pauses(self) -> float:
        """Estimate the total seconds for which training pauses while workers pull uncompressed weights.

        Such pauses occur at the start of the run and before each validation.
        """
        spec, exchange = self._spec, self._exchange
        pull = self._transfer() * (self._table_bytes / exchange.pulled) + self._trip
        pause = pull + self._trip * 2 * exchange.replicas + self._chain(0)
        if spec.diloco is not None:  # the last pushes of an epoch do not overlap its steps
            pause += self._shard_link(1) + self._transfer() + self._trip * 2
        return pull.seconds + (spec.epochs if spec.validation_examples else 1) * pause.seconds

    def _transfer(self) -> _Time:
        """Predict the time that all workers need to push, or to pull, the whole table once each."""
        worker, shard = self._worker_arrays * self._array, self._shard_arrays * self._array
        return _Time({"shard link": shard} if shard > 1.01 * worker else {"worker link": worker})

    def _shard_link(self, pushes: float) -> _Time:
        """Predict for how long the busiest network link is occupied during one exchange of updates.

        ``pushes`` is the number of table-sized arrays that each worker pushes in that exchange.
        """
        own = (1 - self._exchange.share) * self._array if self._exchange.local_workers else 0.0
        served = self._shard_arrays * self._array
        outgoing = _Time(
            {"shard link": self._pulling * served + pushes * own}, replication=self._replication
        )
        backs_up = self._exchange.primaries == self._exchange.cluster.shards
        incoming = _Time(
            {"shard link": pushes * served + self._pulling * own},
            replication=backs_up * self._replication,
        )
        worker = _Time({"worker link": pushes * self._worker_arrays * self._array})
        return _longest(worker, outgoing, incoming)

    def _chain(self, done: int) -> _Time:
        """Predict the time to copy an update to all replicas of a slice and to acknowledge it.

        The transfers of the first ``done`` hops are not counted.
        """
        hops = max(self._hops - done, 0)
        return _Time(replication=hops * self._hop, latency=self._hops * self._link.round_trip)

    def _shard_work(self, requests: float, pushes: int, *, shadows: int) -> _Time:
        """Estimate a shard's CPU time to serve requests, decode pushes and compress pulls.

        ``shadows`` is the number of times that the shard compresses its slices for pulls.
        """
        exchange, codec = self._exchange, self._codec
        moved = self._shard_arrays * exchange.pulled * (self._pulling + pushes / self._workers)
        moved += 2 * self._replication * self._link.rate
        return _Time(
            {"shard CPU": requests * REQUEST_SECONDS + moved * BYTE_SECONDS},
            codec=exchange.share * (pushes * codec.decode + shadows * codec.encode),
        )

    def _overhead(self, requests: float, pushes: float) -> float:
        """Predict the CPU time that a worker spends on sending and receiving messages.

        The worker sends ``requests`` requests to each primary, and pushes ``pushes`` table-sized
        arrays.
        """
        moved = self._worker_arrays * self._exchange.pulled * (pushes + self._pulling)
        return requests * self._exchange.primaries * REQUEST_SECONDS + moved * BYTE_SECONDS

    def _background(self, shard: _Time) -> _Time:
        """Estimate the time by which background work on its machine delays a worker's computation.

        That work is decoding pulled weights, plus the CPU time ``shard`` if a shard shares the machine.
        """
        work = _Time(codec=self._codec.decode) + shard * float(self._colocated)
        return work * self._timings.contention
