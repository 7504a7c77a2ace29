"""A deterministic simulator: real peers in one process, in virtual time, with seeded faults.

loop          an event loop that interleaves simulated processes in a seeded order
clocks        each machine's time of day, which is wrong and jumps
trace         the event log and its hash
network       the simulated network, with latency, loss and partitions
links         simulated connections
arithmetic    a `Compute` with exactly predictable results
rows          the sparse tables of a run, and the rows that must result
cluster       peers that start, crash and restart
training      the simulated task, and a handle on the driver
faults        fault injection
scenario      generates a cluster, a run and a fault schedule from a seed
slow_network  scenarios with compressed gradients, and the check of shadows
deltas        scenarios whose workers stream deltas
delta_ledger  follows each local step through the deltas into the weights
delta_cycles  checks the length of a worker's cycles, and its lead in SSP
invariants    properties that must hold under any fault
publishing    checks that a client's pull of a synchronous table returns one version
rejections    checks that a worker does not repeat a rejected push forever
replicas      compares the rows of a slice's replicas
replays       compares the weights that backups store and serve with their primary's
staging       checks the sums that workers send ahead of their pushes
takeovers     checks how the scheduler treats a worker that lost its microbatches
scripts       the run of a script, with its own scenarios, faults and invariants
spare_policy  the policy for spares by itself, with up to 256 hosts
runner        simulates one seed
seeds         simulates many seeds in parallel
mutations     checks that the simulator detects seeded bugs
"""
