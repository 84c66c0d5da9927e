"""What programs take from here: which parts Horovod was built with."""

import re


def gpu_available(framework="torch", *_):
    if framework == "tensorflow":
        import tensorflow
        return bool(tensorflow.config.list_physical_devices("GPU"))
    import torch
    return torch.cuda.is_available()


def num_rank_is_power_2(num_rank):
    return num_rank > 0 and num_rank & (num_rank - 1) == 0


def is_version_greater_equal_than(ver, target):
    """Compares the first three numbers of two versions."""
    numbers = [[int(number) for number in re.findall(r"\d+", text)[:3]] for text in (ver, target)]
    return numbers[0] >= numbers[1]


def extension_available(name, *_, **__):
    """Whether there is an interface to this framework."""
    return name in ("torch", "tensorflow", "keras")


def check_extension(name, *_):
    if not extension_available(name.rpartition(".")[2]):
        raise ImportError(f"there is no {name} on Tersum: use horovod.torch, horovod.tensorflow or horovod.keras")


def gloo_built(verbose=False):
    """True: programs ask this to know whether they can do without MPI."""
    return True


def mpi_built(verbose=False):
    return False


def nccl_built(verbose=False):
    """Its version."""
    return 0


cuda_built = rocm_built = ddl_built = ccl_built = mpi_built
