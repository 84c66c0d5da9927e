"""Holds the parts of error feedback that tersum.torch and horovod.torch share.

A job whose compressors keep no state imports nothing from here.
"""
