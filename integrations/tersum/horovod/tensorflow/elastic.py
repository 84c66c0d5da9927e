"""Stands for Horovod's elastic training with TensorFlow, whose names raise an error."""

from ..keras.elastic import refused

run = refused("run")
TensorFlowState = refused("TensorFlowState")
TensorFlowKerasState = refused("TensorFlowKerasState")
