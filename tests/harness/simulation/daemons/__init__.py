"""Simulates a run that lives on its hosts: the real daemons, failover, replication and stored run.

- `scenario` injects the faults, and checks what each may cost.
- `world` has the hosts and the user's commands.
- `trainer` stands in for the training, and checks what it resumes from.
"""
