"""Compression of gradients."""


class Compressor:
    """What tensors become on their way: compress() before they are added up, decompress() of the result. So the sum of
    compressed tensors must be the compressed sum. For all other methods see Compression.spec()."""

    @staticmethod
    def compress(tensor):
        """The compressed tensor, and what decompress() needs to know."""
        raise NotImplementedError

    @staticmethod
    def decompress(tensor, ctx):
        raise NotImplementedError


class NoneCompressor(Compressor):
    """Tensors as they are."""

    @staticmethod
    def compress(tensor):
        return tensor, None

    @staticmethod
    def decompress(tensor, ctx):
        return tensor


class FP16Compressor(Compressor):
    """Floats as 16-bit ones."""

    @staticmethod
    def compress(tensor):
        return (tensor.half() if tensor.is_floating_point() else tensor), tensor.dtype

    @staticmethod
    def decompress(tensor, ctx):
        return tensor.to(ctx)


class Spec(NoneCompressor):
    """One of Tersum's compressors, with error feedback if it says so. Only DistributedOptimizer can use it."""

    def __init__(self, text):
        self.text = text

    def compress(self, tensor):
        raise ValueError(f'Compression.spec("{self.text}") is for DistributedOptimizer: single operations take '
                         "Compression.none or Compression.fp16")


class Compression:
    """Values of the argument `compression`."""

    none = NoneCompressor
    fp16 = FP16Compressor

    @staticmethod
    def spec(text):
        """A compressor of Tersum, as "topk:ratio=0.01+ef"; docs/reference/compressors.md lists them."""
        return Spec(text)
