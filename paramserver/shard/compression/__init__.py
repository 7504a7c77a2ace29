"""Lossy compression of pushed gradients and deltas, and of pulled weights, for slow networks.

The codecs themselves are in `paramserver_kernels`, and the worker's side of a compressed pull is in
`paramserver.client.shadows`. Start reading at `slices`.

    slices    encodes and decodes a table slice by slice, and keeps a worker's error feedback
    shadows   tracks the weights that each worker holds, so that a pull can send a difference
    service   decodes pushes and encodes pulls for the shard's request handlers
    departures, messages   free the shadows of a client's worker that has left
"""
