"""Fault injection for connections and processes.

``scripts/aiozk-faults`` injects faults between a client and ZooKeeper:

proxy         TCP proxies that inject faults
clients       this project's session and plain aiozk, behind one interface
scenarios     one function per fault, shared by both clients
__main__      the command line

``scripts/chaos`` injects faults into running clusters:

chaos         the command line
links         breaks links between peers; frame_proxy also corrupts frames
counting      a `Compute` whose weights count the applied updates
pauses        suspends and resumes runs; pausable_run controls the processes of one run
training      kills the peers of a training run
churn         connects and disconnects clients; churn_clients is the client process
soak          repeatedly kills shards, and checks the survivors for leaks
footprint     measures this process's resource usage
exactly_once  kills shards while clients push, and checks that each push is applied once
recovery      measures the failover time
"""
