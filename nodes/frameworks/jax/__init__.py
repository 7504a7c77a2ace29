"""The JAX adapter."""

from paramserver.base.extras import import_optional

jax = import_optional("jax", "paramserver.jax", "jax")
