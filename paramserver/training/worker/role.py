"""`WorkerRole`, under the name that the guide to custom tasks imports."""

from paramserver.worker import WorkerRole

__all__ = ["WorkerRole"]
