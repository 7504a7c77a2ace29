"""The vectors of solvers such as L-BFGS, which are sharded and replicated like the weights.

A shard only stores the vectors, combines them, and computes dot products. The solvers are in
`nodes.builtin.solvers`, and they send their requests through `paramserver.client.vectors`. Start
reading at `messages`.

    messages     the request `CombineVectors` and its reply
    operations   executes a request on a shard's slices
    store        holds one slice's vectors, and recognizes retried requests
"""
