"""What the scheduler records about a run, whatever its consistency model.

These modules do no I/O and assign no work. `paramserver.scheduler.machine.run` combines them into the
state of a run.

    records           the small types: a worker, an assignment, metric sums; start reading here
    workers           which workers have joined, have timed out or were evicted
    statistics        counts of steps and examples, metrics, and where the time went
    early_stopping    validation results, the time limit, and the detection of divergence
    journal           the recent events that users see, such as epochs and evictions
    serialization     writes the state as JSON, and validates it when it is read
"""
