"""HOROVOD_* variables: what each one means here. None is ignored without a word."""

import os
import re
import sys
import warnings

from tersum import _settings

# Settings of Tersum, with how their values follow.
_TRANSLATED = {
    "HOROVOD_FUSION_THRESHOLD": ("bucket_bytes", lambda value: max(1, int(value))),
    "HOROVOD_STALL_CHECK_TIME_SECONDS": ("stall_warning_ms", lambda value: round(1000 * float(value))),
    "HOROVOD_GLOO_IFACE": ("interface", str),
    "HOROVOD_GLOO_TIMEOUT_SECONDS": ("join_timeout_ms", lambda value: round(1000 * float(value))),
    "HOROVOD_LOG_LEVEL": ("log", lambda value: _settings.spelling("TERSUM_LOG", value)),
}
# Read by this package, or written for programs that read them.
_KNOWN = {
    "HOROVOD_TIMELINE", "HOROVOD_TIMELINE_MARK_CYCLES", "HOROVOD_DYNAMIC_PROCESS_SETS", "HOROVOD_STALL_CHECK_DISABLE",
    "HOROVOD_ELASTIC", "HOROVOD_JOIN_EVERYTHING", "HOROVOD_RANK", "HOROVOD_SIZE", "HOROVOD_LOCAL_RANK",
    "HOROVOD_LOCAL_SIZE", "HOROVOD_CROSS_RANK", "HOROVOD_CROSS_SIZE", "HOROVOD_HOSTNAME",
    "HOROVOD_GLOO_RENDEZVOUS_ADDR", "HOROVOD_GLOO_RENDEZVOUS_PORT", "HOROVOD_SECRET_KEY", "HOROVOD_ELASTIC_WORKER",
    "HOROVOD_ELASTIC_TIMEOUT", "HOROVOD_ELASTIC_MIN_RANKS", "HOROVOD_TEST_GPU", "HOROVOD_MIXED_INSTALL",
}
_MATCH_TIMEOUT = "HOROVOD_STALL_SHUTDOWN_TIME_SECONDS"
# Of Horovod's build. Images of containers have them set.
_BUILD = re.compile(r"HOROVOD_(WITH|WITHOUT|GPU|ALLOW|BUILD|CMAKE|CUDA|NCCL|ROCM|DEBUG|VERSION)(_|$)")
# Nothing here needs them, unless they switch something off. The text says what does their job.
_NEEDLESS = {
    "HOROVOD_CYCLE_TIME": "calls start as soon as all ranks have made them",
    "HOROVOD_CACHE_CAPACITY": "there is room for 16384 names",
    "HOROVOD_HIERARCHICAL_ALLREDUCE": "TERSUM_ALGORITHM chooses how ranks exchange data",
    "HOROVOD_HIERARCHICAL_ALLGATHER": "there is one way",
    "HOROVOD_TORUS_ALLREDUCE": "TERSUM_ALGORITHM chooses how ranks exchange data",
    "HOROVOD_THREAD_AFFINITY": "use taskset or numactl",
    "HOROVOD_NUM_NCCL_STREAMS": "there is no NCCL",
    "HOROVOD_CPU_OPERATIONS": "TERSUM_TRANSPORT chooses how data moves",
    "HOROVOD_CONTROLLER": "ranks meet at TERSUM_ROOT",
    "HOROVOD_STALL_SHUTDOWN_TIME_SECONDS": "a rank that is late never ends the job; TERSUM_HEARTBEAT_TIMEOUT_MS is for "
                                           "ranks that hang",
    "HOROVOD_START_TIMEOUT": "TERSUM_JOIN_TIMEOUT_MS is for ranks that do not come",
    "HOROVOD_AUTOTUNE": "nothing tunes settings; TERSUM_BUCKET_BYTES and TERSUM_CREDIT_BYTES are those to try",
    "HOROVOD_LOG_HIDE_TIME": "lines of the log have the time",
    "HOROVOD_BATCH_D2D_MEMCOPIES": "there is one way to copy",
    "HOROVOD_DISABLE_GROUP_FUSION": "TERSUM_BUCKET_BYTES limits what travels together",
    "HOROVOD_ENABLE_ASYNC_COMPLETION": "completion never blocks other calls",
    "HOROVOD_ADASUM_MPI_CHUNK_SIZE": "there is no MPI",
    "HOROVOD_MPI_THREADS_DISABLE": "there is no MPI",
}


def is_on(name):
    return _settings.switch(name) is not False


def job_goes_on_without_joined():
    """Of hvd.join(): the others can go on with all operations, not only with allreduce."""
    return is_on("HOROVOD_JOIN_EVERYTHING")


def match_timeout_ms():
    """With TensorFlow: how long all ranks may wait in calls that find no match. 0 stands for no limit."""
    value = _settings.variable(_MATCH_TIMEOUT) or "30"
    if not re.fullmatch(r"\d{1,9}(\.\d*)?", value):
        raise ValueError(f"{_MATCH_TIMEOUT}={value} is no number of seconds")
    return round(1000 * float(value))


def check_size(size):
    """ValueError if the launcher has started more ranks than have met."""
    if os.environ.get("HOROVOD_SIZE", str(size)) != str(size):
        raise ValueError(f"HOROVOD_SIZE is {os.environ['HOROVOD_SIZE']}, but the job has {size} ranks: start it with "
                         "tersum-run --horovod, torchrun, mpirun or srun")


def settings():
    """What the HOROVOD_* variables say, as settings of tersum.Communicator. TERSUM_* variables beat them."""
    result = {}
    for name in os.environ:
        value = _settings.variable(name) if name.startswith("HOROVOD_") else ""
        if not value or name in _KNOWN or _BUILD.match(name):
            continue
        if name == _MATCH_TIMEOUT and "tersum.horovod._operator" in sys.modules:
            continue
        if name in _TRANSLATED:
            setting, convert = _TRANSLATED[name]
            if _settings.variable(f"TERSUM_{setting.upper()}"):
                continue
            try:
                result[setting] = convert(value)
            except (ValueError, OverflowError):
                raise ValueError(f"{name}={value} is no number") from None
        elif name not in _NEEDLESS or is_on(name):
            reason = _NEEDLESS.get(name, "docs/reference/settings.md lists Tersum's settings")
            warnings.warn(f"{name} has no effect in Tersum: {reason}. Unset it.", stacklevel=4)
    if is_on("HOROVOD_STALL_CHECK_DISABLE") and not _settings.variable("TERSUM_STALL_WARNING_MS"):
        result["stall_warning_ms"] = 0
    return result
