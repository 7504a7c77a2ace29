"""The wire protocol, which converts between bytes and messages without doing any I/O.

The sockets are in `paramserver.rpc.tcp`, and each service defines its own messages in its own
package. Start reading at `frames`, or at `registry` to add a message.

    frames      the layout of a frame (header, metadata and body), and the size limits
    receiver    splits a byte stream into frames
    codec       encodes metadata with msgpack
    registry    registers message classes by kind, and validates messages when they are decoded
    messages    the transport's own messages: handshake, errors, liveness and shared memory
    handshake   authenticates both ends with the cluster secret
"""
