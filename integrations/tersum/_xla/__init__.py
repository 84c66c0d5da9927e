"""Lets programs of JAX call Tersum. It serves tersum.jax, and Keras on JAX."""

from .devices import take_own_gpus

take_own_gpus()
