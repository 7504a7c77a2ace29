"""The transport over TCP and Unix sockets.

    network           implements `paramserver.rpc.network.Network`
    dial              opens a connection
    server            accepts connections
    connection        handshake, requests and replies
    pending           outgoing requests and their timeouts
    frame_stream      frame I/O, backpressure and closing
    liveness          detects dead connections
    sender            zero-copy writes
    tls/              mutual TLS on every TCP connection of a cluster with credentials
    same_host         Unix sockets between local processes
    shared_memory     large bodies between local processes
    sockets           socket options and addresses

If a connection breaks or times out, `frame_stream` closes it, `pending` fails its requests with
ConnectionLost, and the pool opens a new connection for the next request.
"""
