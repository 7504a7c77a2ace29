"""Mutual TLS 1.3 for connections.

    session           TLS over one connection, with backpressure
    credentials       when TLS is required, its contexts, and the explanation of its errors
    certificates      certificates derived from the cluster secret

With a secret or certificates, every TCP connection is encrypted, even on loopback: a loopback
address may be one end of a tunnel, and the remote end has no say in the decision. Only Unix sockets
carry plaintext, because the kernel vouches for their other end.
"""
