"""Keeps the name under which pickled callbacks know their options."""

from .policy import Options as Options
