"""Saves and restores residuals within the state of a program's optimizers."""
