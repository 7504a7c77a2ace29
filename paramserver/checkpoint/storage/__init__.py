"""Access to shared folders and to object stores: S3, Google Cloud Storage and Azure Blob Storage.

This package stores bytes under keys, and knows nothing about their format.

- `directory` defines the interface to ``cluster.storage``, and implements it. Start reading there.
- `identity` initializes a storage, and opens it only if it has been initialized.
- `default` provides the storage of a cluster on loopback that has been given none.
- `bucket` makes the requests to an object store, and translates their errors.
- `credentials` reads AWS profiles, and `urls` parses locations such as ``s3://bucket/key``.
"""
