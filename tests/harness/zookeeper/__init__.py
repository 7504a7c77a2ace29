"""A real ZooKeeper on this machine, for tests and trials: ``scripts/zookeeper``.

jars      finds ZooKeeper's programs
server    one server, or an ensemble: each server is a process
__main__  the command, which runs them in the foreground
"""
