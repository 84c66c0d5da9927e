"""The matrices that low-rank compressors see in the kernels of Keras and JAX."""

import unittest

from tersum._exchange.layouts import planned_shape


class Layouts(unittest.TestCase):
    def test_leading_axes_become_the_rows(self):
        for shape, planned in [
            ((3, 3, 64, 128), (576, 128, 1, 1)),  # a convolution, or a transposed one
            ((1, 1, 64, 128), (64, 128, 1, 1)),
            ((3, 3, 512, 1), (9, 512, 1, 1)),  # depthwise
            ((5, 64, 32), (320, 32, 1)),
            ((8, 64, 512), (512, 512, 1)),  # the output of attention
        ]:
            self.assertEqual(planned_shape(shape), planned)

    def test_other_shapes_stay(self):
        for shape in (), (7,), (3, 900), (512, 8, 64), (128, 64, 3, 3):
            self.assertEqual(planned_shape(shape), shape)
