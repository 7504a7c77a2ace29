"""The implementation of `paramserver.rpc.network` over TCP and Unix sockets.

The format of the bytes is defined in `paramserver.rpc.wire`. Start reading at `connection`.

    network         implements `paramserver.rpc.network.Network`
    dial            opens a connection
    server          accepts connections
    gateway         reaches all peers of a run through one port
    connection      runs the handshake, and multiplexes requests and replies
    frame_stream    reads and writes frames, applies backpressure, and closes the stream
    liveness        detects dead connections
    sender          writes frames without copying their bodies
    tls/            encrypts every TCP connection of a cluster that has credentials
    same_host       connects processes on one machine through Unix sockets
    shared_memory   passes large bodies between processes on one machine
    arena           allocates the arrays that it passes without a copy
    sockets         sets socket options, and formats addresses

If a connection breaks or times out, `frame_stream` closes it, `pending` fails its requests with
`ConnectionLost`, and the pool opens a new connection for the next request.
"""
