"""The file service, which moves immutable content between a run's machines.

A *blob* is a sequence of bytes that never changes, and that is named by its digest. As in the
content-addressable storage of Bazel's Remote Execution API, a client can read blobs, write them, and
ask which ones a server lacks. Each request covers several small blobs, or one range of a large one.

- `messages` defines these three requests. Start reading there.
- `server` passes them to the store of their scope, which keeps the blobs and decides who gets them.
- `client` batches, retries and verifies them.
- `directory` keeps blobs on a disk.
- `cache` keeps them, and prepared datasets, for later runs on the same machine.
"""
