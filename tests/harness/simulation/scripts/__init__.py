"""Simulates ``paramserver run``: the real session, supervisor and workers, around a small script.

Only the script, the cluster manager and the operating system are substitutes.

scenario          generates the cluster, the script and the faults of a seed
run               simulates one scenario, and acts as its user. Start reading there.
script            the script, whose result is known exactly
faults            the faults that strike at a particular point of a script's run
losses            the loss of several hosts at once, and what it may cost
deposition        a main worker that is replaced while it is frozen, and then wakes up
invariants        properties that must hold under any fault
session           the driver's session, on the simulated cluster
launcher          the cluster manager, and the peers that it starts
worker            one process of a worker
operating_system  redirects the product's threads, exits and paths to the simulation
threads           threads that block in virtual time
"""
