"""The reducer, which adds up the gradients of a script's workers and returns the totals.

It keeps nothing durable: after any change of the run's reducers, the workers send again what it needs.

    messages    the requests of workers
    chunks      the open sums and the last totals of one run; no I/O
    aggregator  adds the sums of one host's workers, and sends them to a reducer on another host
    payloads    the bytes of a chunk on the network
    lossless    their compression without loss
    precision   the 16-bit types, and how a total is rounded to them
    service     the request handlers

The protocol is described in docs/concepts/scripts.md.
"""
