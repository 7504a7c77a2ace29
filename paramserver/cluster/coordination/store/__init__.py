"""A ZooKeeper-style coordination store: one interface and three backends.

interface               the store protocol, its operations and session state
session                 the client: implements the store over any backend's link
reconnect               keepalives and reconnection
watches                 client-side watch registry
link                    the connection protocol that a backend implements
messages                request and reply messages
tree                    in-memory znodes, sessions and watches, without I/O
service                 serves requests from a tree
embedded                backend: a tree in this process
remote                  backend: a tree hosted by another peer
ensemble                backend: a ZooKeeper ensemble
zookeeper               translates store messages to ZooKeeper requests
zookeeper_connection    one connection to one ZooKeeper server
"""
