"""What the package reads from an array's buffer or DLPack capsule, and which arrays it refuses."""

import ctypes
import struct
import unittest
from array import array

import tersum
from tersum._arrays import view
from tersum._library import DTYPES

new_capsule = ctypes.PYFUNCTYPE(
    ctypes.py_object, ctypes.c_void_p, ctypes.c_char_p, ctypes.c_void_p
)(("PyCapsule_New", ctypes.pythonapi))
ADDRESS = 4096  # nothing reads it


class Tensor:
    """Describes a tensor with the structs of dlpack.h."""

    def __init__(self, shape=(2, 3), strides=(), kind=(2, 32, 1), device=1, major=1, flags=0):
        self.sizes, self.device, self.streams = [array("q", shape), array("q", strides)], device, []
        pointers = [one.buffer_info()[0] if one else 0 for one in self.sizes]
        tensor = struct.pack("PiiiBBHPPQ", ADDRESS, device, 0, len(shape), *kind, *pointers, 8)
        self.memory = array("B", struct.pack("IIPPQ", major, 0, 0, 0, flags) + tensor)

    def __dlpack_device__(self):
        return self.device, 0

    def __dlpack__(self, max_version, stream=None):
        self.streams.append(stream)
        return new_capsule(self.memory.buffer_info()[0], b"dltensor_versioned", None)


class OldTensor(Tensor):
    def __dlpack__(self, stream=None):
        self.streams.append(stream)
        return new_capsule(self.memory.buffer_info()[0] + 32, b"dltensor", None)


class Views(unittest.TestCase):
    def test_each_format_of_a_buffer_has_its_type(self):
        names = "int8 uint8 int16 uint16 int32 uint32 int64 uint64 int64 uint64 int64 uint64"
        names += " uint8 float32 float64 bool"
        for letter, name in zip("bBhHiIlLqQnNcfd?", names.split()):
            found = view(memoryview(bytes(48)).cast(letter), "x")
            self.assertEqual(found.dtype, DTYPES[name], letter)
            self.assertEqual(found.count, 48 // struct.calcsize(letter), letter)

    def test_only_the_native_byte_order_is_taken(self):
        matrix = (ctypes.c_float * 3 * 2)()
        found = view(matrix, "x", writable=True)
        self.assertEqual(found[:4], (ctypes.addressof(matrix), 6, DTYPES["float32"], False))
        self.assertEqual(found.shape, (2, 3))
        with self.assertRaisesRegex(tersum.InvalidArgument, "x has elements of type >f"):
            view((ctypes.c_float.__ctype_be__ * 2)(), "x")

    def test_a_capsule_of_either_version_gives_place_and_shape(self):
        for kind in Tensor, OldTensor:
            for device, is_gpu in (1, False), (3, False), (2, True), (13, True):
                tensor = kind((2, 1, 3), (3, 99, 1), device=device)
                found = view(tensor, "x", writable=True, stream=7)
                self.assertEqual(found[:4], (ADDRESS + 8, 6, DTYPES["float32"], is_gpu))
                self.assertEqual(found.shape, (2, 1, 3))
                self.assertEqual(tensor.streams, [7 if is_gpu else None])

    def test_each_code_of_dlpack_has_its_type(self):
        kinds = {"int16": 0, "uint16": 1, "float16": 2, "bfloat16": 4}
        for name, code in kinds.items():
            self.assertEqual(view(Tensor(kind=(code, 16, 1)), "x").dtype, DTYPES[name])
        self.assertEqual(view(Tensor(kind=(6, 8, 1)), "x").dtype, DTYPES["bool"])

    def test_capsules_that_cannot_be_used_are_refused(self):
        for text, tensor in [
            ("neither in host memory", Tensor(device=10)),
            ("speaks DLPack 2", Tensor(major=2)),
            ("cannot be exchanged", Tensor(kind=(2, 32, 4))),
            ("has gaps", Tensor((2, 3), (4, 1))),
            ("has gaps", Tensor((2,), (0,))),
        ]:
            with self.assertRaisesRegex(tersum.InvalidArgument, text):
                view(tensor, "x")

    def test_a_copy_or_a_read_only_tensor_serves_only_as_input(self):
        for flags, text in (1, "read-only"), (2, "hands out a copy"):
            self.assertEqual(view(Tensor(flags=flags), "x").count, 6)
            with self.assertRaisesRegex(tersum.InvalidArgument, text):
                view(Tensor(flags=flags), "x", writable=True)
