"""The PyTorch adapter."""

from paramserver.base.extras import import_optional

import_optional("torch", "paramserver.torch", "torch")
