"""A ZooKeeper-style coordination store with one client and three backends.

The store offers znodes, sessions and watches. It knows nothing about peers, leaders or cluster maps;
see `paramserver.coordination` for those.

    interface               the operations, the session's state and the link; start reading here
    session                 the client, which works over any backend's link
    reconnect               sends keepalives, and reconnects after a failure
    watches                 the client's list of pending watches
    messages                the requests and replies that a link carries
    tree                    znodes, sessions and watches in memory, without I/O
    service                 serves requests from a tree
    embedded                the backend for a tree in this process
    remote                  the backend for a tree that another peer hosts
    ensemble                the backend for a ZooKeeper ensemble
    zookeeper               translates the store's messages to ZooKeeper requests
    zookeeper_connection    one connection to one ZooKeeper server
"""
