"""Compression of gradients."""

from .._compression import Compressor, NoneCompressor, Spec


class FP16Compressor(Compressor):
    """Floats as 16-bit ones."""

    @staticmethod
    def compress(tensor):
        return (tensor.half() if tensor.is_floating_point() else tensor), tensor.dtype

    @staticmethod
    def decompress(tensor, ctx):
        return tensor.to(ctx)


class Compression:
    """Values of the argument `compression`."""

    none = NoneCompressor
    fp16 = FP16Compressor

    @staticmethod
    def spec(text):
        """A compressor of Tersum, as "topk:ratio=0.01+ef"; docs/reference/compressors.md lists them."""
        return Spec(text)
