"""Makes Horovod's calls in TensorFlow's graphs, through the operator in this folder's C++ files."""
