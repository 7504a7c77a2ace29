"""Delivers a run's data from its driver to its workers.

The data consists of blobs, which are immutable files that are named by the hash of their content. This
package neither interprets nor caches them. The run's task does both.

- `server` runs on the driver, and serves only the blobs of its run.
- `client` runs on a worker, and downloads and verifies blobs. Start reading there.
- `relay` runs on the scheduler's peer, and passes blobs on if the driver accepts no connections.
- `messages` defines what they add to the file service, which carries the blobs.
"""
