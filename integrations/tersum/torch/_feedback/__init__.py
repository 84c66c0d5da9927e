"""Implements error feedback as a plug-in, which compress() loads only for a spec with state.

listener.py is its entry point. docs/design/feedback.md describes the design.
"""
