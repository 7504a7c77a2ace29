"""Runs a local ZooKeeper for tests and experiments: ``scripts/zookeeper``.

jars      locates the ZooKeeper jars
server    a server or an ensemble, one process per server
__main__  the command that runs them in the foreground
"""
