"""The cost model: a run's traffic and throughput on a given cluster. No I/O."""
