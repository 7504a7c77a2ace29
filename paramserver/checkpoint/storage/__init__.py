"""Access to shared folders and to object stores: S3, Google Cloud Storage and Azure Blob Storage."""
