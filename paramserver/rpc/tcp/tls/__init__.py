"""Mutual TLS 1.3 for connections.

The proof of the cluster secret, which follows the TLS handshake, is in
`paramserver.rpc.wire.handshake`. Start reading at `credentials`.

    credentials    decides when TLS is required, builds its contexts, and explains its errors
    certificates   derives certificates from the cluster secret
    session        runs TLS over one connection, with backpressure

With a secret or certificates, every TCP connection is encrypted, even on loopback, because a loopback
address may be one end of a tunnel. The remote end cannot negotiate this away. Only Unix sockets carry
plaintext, because the kernel identifies the process at their other end.
"""
