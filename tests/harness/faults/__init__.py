"""Faults of connections and processes.

``scripts/aiozk-faults`` makes those between a client and ZooKeeper:

proxy        forwards a connection, with faults
clients      this project's session and plain aiozk, behind one interface
scenarios    one function for each fault, the same for both clients
__main__     the command, which prints all outcomes

``scripts/chaos`` disturbs whole clusters at work:

chaos        the command for what follows
links        breaks links between peers; frame_proxy also damages frames
counting     is what the workers compute meanwhile: the weights tell how often
pauses       freezes and thaws runs; pause does it to one run of real processes
training     kills the peers of a run, which replaces them
visits       has clients join and leave a shard; visitors are these clients
soak         has shards die and start again around two that live
footprint    is what this process holds meanwhile
exactly_once kills shards while clients push, and counts what the weights hold
recovery     measures how soon pushes are acknowledged again after a death
"""
