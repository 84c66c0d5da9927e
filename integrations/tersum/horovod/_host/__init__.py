"""Implements Horovod's collectives and gradient averages on NumPy arrays, for TensorFlow and Keras.

Nothing here imports a framework. All calls block, except the offer of a gradient.
"""
