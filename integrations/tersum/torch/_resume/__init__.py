"""Restores what a program's optimizers have loaded: a step number, or else residuals.

Every attached job uses it. Only error feedback writes such entries, in _feedback/carrier.py.
"""
