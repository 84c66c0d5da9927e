"""libtersum as Python sees it: its functions, and its errors as exceptions.

A test holds the lists below against the headers.
"""

import ctypes
from collections.abc import Callable
from ctypes import POINTER, c_char_p, c_double, c_int, c_int64, c_size_t, c_uint64, c_void_p

from ._paths import library, load_library, prefix  # noqa: F401

DTYPES = {"float32": 0, "float64": 1, "float16": 2, "bfloat16": 3, "int8": 4, "uint8": 5, "int16": 6, "int32": 7,
          "int64": 8, "bool": 9, "uint16": 10, "uint32": 11, "uint64": 12}
NAMED_KINDS = {"all_reduce": 0, "adasum": 1, "all_gather": 2, "broadcast": 3, "all_to_all": 4, "reduce_scatter": 5,
               "barrier": 6}
OPERATORS = {"average": 0, "sum": 1, "min": 2, "max": 3, "product": 4, "bit_and": 5, "bit_or": 6,
             "bit_xor": 7}
REASONS = [None, "NoCheckpoint", "Damaged", "OtherRank", "OtherShape", "SharedResiduals"]
STAGES = ["planned", "submitted", "ready", "granted", "compressed", "exchanging", "decompressed", "done", "failed"]


class Error(Exception):
    """Something went wrong; the text says what, and the remedy.

    code: its kind, as "PeerLost". rank: the process at fault, as its rank in the whole job, or None.
    reason: why a checkpoint is refused, as "OtherRank", or None."""

    code = "Internal"
    reason = None
    rank = None


class InvalidArgument(Error, ValueError):
    """A wrong value."""


class Timeout(Error, TimeoutError):
    """A deadline has passed."""


class PeerLost(Error, ConnectionError):
    """A rank has died, hangs, or has left."""


class Mismatch(Error):
    """Ranks disagree about a call or a setting."""


class Aborted(Error):
    """Ended on request, or because the communicator is gone."""


_KINDS = {kind.__name__: kind for kind in (InvalidArgument, Timeout, PeerLost, Mismatch, Aborted)}
for _code, _kind in _KINDS.items():
    _kind.code = _code  # for errors that Python raises itself


class CallOptions(ctypes.Structure):
    """tersum_call_options_t"""

    _fields_ = [("size", c_size_t), ("pre_scale", c_double), ("post_scale", c_double), ("timeout_ms", c_int64),
                ("stream", c_void_p), ("stream_ordered", c_int), ("tag", c_int), ("may_spoil", c_int),
                ("compressor", c_char_p), ("detached", c_int)]


class Segment(ctypes.Structure):
    """tersum_segment_t"""

    _fields_ = [("name", c_char_p), ("count", c_size_t), ("shape", POINTER(c_size_t)), ("dimensions", c_size_t),
                ("first", c_size_t)]


class Gradient(ctypes.Structure):
    """tersum_gradient_t"""

    _fields_ = [("key", c_char_p), ("count", c_size_t), ("dtype", c_int), ("position", c_int),
                ("compressor", c_char_p), ("on_device", c_int), ("owner", c_int), ("shape", POINTER(c_size_t)),
                ("dimensions", c_size_t), ("undoes_momentum", c_int), ("segments", POINTER(Segment)),
                ("segment_count", c_size_t)]


class ExchangeOptions(ctypes.Structure):
    """tersum_exchange_options_t"""

    _fields_ = [("size", c_size_t), ("compressor", c_char_p), ("compressor_rules", c_char_p), ("policy", c_char_p),
                ("compress_min_bytes", c_size_t), ("bucket_bytes", c_size_t), ("slice_bytes", c_size_t),
                ("credit_bytes", c_size_t), ("seed", POINTER(c_uint64)), ("op", c_int), ("allow_integers", c_int),
                ("in_place", c_int), ("momentum", c_double), ("buckets", POINTER(c_size_t)), ("bucket_count", c_size_t),
                ("residuals_by_host", c_uint64), ("relay_sums", c_uint64), ("sums_on_gpus", c_uint64),
                ("is_probe", c_uint64)]


class ExchangeStatistics(ctypes.Structure):
    """tersum_exchange_statistics_t"""

    _fields_ = [("size", c_size_t), ("steps", c_uint64), ("sent_bytes", c_uint64), ("dense_bytes", c_uint64),
                ("slices", c_uint64), ("overdrawn_slices", c_uint64), ("link_sent_bytes", c_uint64)]


class ExchangeProgress(ctypes.Structure):
    """tersum_exchange_progress_t"""

    _fields_ = [("size", c_size_t), ("unapplied", c_uint64), ("loss_scale", c_double), ("is_open", c_int),
                ("has_copy", c_int), ("was_used", c_int)]


class WaitingGradient(ctypes.Structure):
    """tersum_waiting_gradient_t"""

    _fields_ = [("bucket", c_size_t), ("bytes", c_size_t), ("lacks_memory", c_int), ("has_arrived", c_int)]


class DeltaStatistics(ctypes.Structure):
    """tersum_delta_statistics_t"""

    _fields_ = [("size", c_size_t), ("sent_bytes", c_uint64), ("link_sent_bytes", c_uint64), ("capacity_bytes", c_uint64),
                ("remembered_bytes", c_uint64), ("mended_pieces", c_uint64), ("cpu_bytes", c_uint64)]


class DeltaShard(ctypes.Structure):
    """tersum_delta_shard_t"""

    _fields_ = [("data", c_void_p), ("count", c_size_t), ("dtype", c_int), ("sent_as", c_int)]


class CheckpointInfo(ctypes.Structure):
    """tersum_checkpoint_info_t"""

    _fields_ = [("size", c_size_t), ("step", c_uint64), ("rank", c_int), ("ranks", c_int), ("sums", c_int),
                ("has_state", c_int)]


class Residual(ctypes.Structure):
    """tersum_residual_t"""

    _fields_ = [("key", c_char_p), ("values", c_void_p), ("count", c_size_t)]


class NamedTensor(ctypes.Structure):
    """tersum_named_tensor_t"""

    _fields_ = [("input", c_void_p), ("output", c_void_p), ("dtype", c_int), ("dimensions", c_size_t),
                ("shape", c_void_p)]


class NamedCall(ctypes.Structure):
    """tersum_named_call_t"""

    _fields_ = [("size", c_size_t), ("name", c_char_p), ("kind", c_int), ("tensors", c_void_p), ("count", c_size_t),
                ("op", c_int), ("root", c_int), ("pre_scale", c_double), ("post_scale", c_double), ("splits", c_void_p),
                ("priority", c_int), ("remark", c_char_p), ("compressor", c_char_p)]


class Parameter(ctypes.Structure):
    """tersum_parameter_t"""

    _fields_ = [("key", c_char_p), ("count", c_size_t), ("initial", c_void_p), ("compressor", c_char_p)]


class ParameterOptions(ctypes.Structure):
    """tersum_parameter_options_t"""

    _fields_ = [("size", c_size_t), ("optimizer", c_char_p), ("staleness", c_uint64), ("pull_compressor", c_char_p)]


class SyncParameter(ctypes.Structure):
    """tersum_sync_parameter_t"""

    _fields_ = [("key", c_char_p), ("data", c_void_p), ("gradient", c_void_p), ("count", c_size_t), ("dtype", c_int),
                ("shape", POINTER(c_size_t)), ("dimensions", c_size_t)]


class SyncStatistics(ctypes.Structure):
    """tersum_sync_statistics_t"""

    _fields_ = [("size", c_size_t), ("steps", c_uint64), ("meetings", c_uint64), ("sent_bytes", c_uint64),
                ("dense_bytes", c_uint64)]


SaveState = ctypes.CFUNCTYPE(c_int, c_void_p, POINTER(c_void_p), POINTER(c_size_t))
LoadState = ctypes.CFUNCTYPE(c_int, c_void_p, c_void_p, c_size_t)
WriteState = ctypes.CFUNCTYPE(c_int, c_void_p, c_void_p, c_size_t)
HashState = ctypes.CFUNCTYPE(c_int, c_void_p, POINTER(c_uint64))


class ElasticOptions(ctypes.Structure):
    """tersum_elastic_options_t"""

    _fields_ = [("size", c_size_t), ("listen", c_char_p), ("join", c_char_p), ("min_ranks", c_int), ("save", SaveState),
                ("load", LoadState), ("user", c_void_p), ("hash", HashState), ("grace_ms", ctypes.c_int64),
                ("write", WriteState)]


class ElasticStep(ctypes.Structure):
    """tersum_elastic_step_t"""

    _fields_ = [("number", c_uint64), ("epoch", c_uint64), ("id", c_uint64), ("members", POINTER(c_uint64)),
                ("member_count", c_size_t), ("late", POINTER(c_uint64)), ("late_count", c_size_t), ("is_over", c_int)]


_TYPES = {"pointer": c_void_p, "text": c_char_p, "size": c_size_t, "int": c_int, "int64": c_int64, "real": c_double,
          "uint64": c_uint64}
_FUNCTIONS = """
    config_create          pointer
    config_set             pointer text text
    config_agreement       pointer pointer size pointer
    config_destroy         pointer
    setting_spelling       text text pointer
    setting_number         text text pointer
    ticket_create          pointer pointer
    connect                pointer pointer
    comm_rank              pointer pointer
    comm_size              pointer pointer
    comm_world_rank        pointer int pointer
    comm_split             pointer int int pointer
    comm_abort             pointer text
    comm_status            pointer
    comm_set_timeout       pointer int64
    comm_lead_timeouts     pointer int64
    comm_warn_of_auto      pointer
    comm_watch             pointer pointer
    comm_sent_bytes        pointer pointer
    comm_destroy           pointer
    comm_leave_in_background pointer
    all_reduce             pointer pointer pointer size int int pointer pointer
    reduce_scatter         pointer pointer pointer size int int pointer pointer
    all_gather             pointer pointer pointer size int pointer pointer
    all_gather_v           pointer pointer pointer pointer int pointer pointer
    broadcast              pointer pointer size int int pointer pointer
    reduce                 pointer pointer pointer size int int int pointer pointer
    all_to_all             pointer pointer pointer size int pointer pointer
    all_to_all_v           pointer pointer pointer pointer pointer int pointer pointer
    send                   pointer pointer size int int pointer pointer
    receive                pointer pointer size int int pointer pointer
    barrier                pointer pointer pointer
    work_done              pointer pointer
    work_wait              pointer int64 pointer
    work_stage             pointer pointer
    work_then              pointer pointer pointer
    finish_callbacks       int64
    work_free              pointer
    exchange_create        pointer pointer size pointer pointer
    exchange_submit        pointer size pointer pointer pointer
    exchange_submit_bucket pointer pointer size pointer pointer
    exchange_skip_rest     pointer
    exchange_let_payloads_wait pointer pointer
    exchange_set_aside     pointer size pointer
    exchange_waiting       pointer size pointer
    exchange_give_memory   pointer size pointer pointer
    exchange_wait          pointer size
    exchange_wait_all      pointer
    exchange_commit        pointer
    exchange_rollback      pointer
    exchange_save          pointer pointer size pointer
    exchange_load          pointer pointer size
    exchange_load_all      pointer pointer pointer size
    exchange_take_over     pointer pointer size
    exchange_scale_residuals pointer real
    exchange_has_state     pointer pointer
    exchange_set_step      pointer uint64
    exchange_momentum      pointer size pointer
    exchange_get_statistics pointer pointer
    exchange_get_slices    pointer pointer pointer
    exchange_get_buckets   pointer pointer size
    rules_for_muon         text text pointer size pointer
    exchange_destroy       pointer
    exchange_set_residuals pointer pointer size
    exchange_is_of_plan    pointer pointer size pointer pointer
    exchange_reset         pointer
    exchange_commit_without pointer pointer size
    exchange_save_committed pointer pointer size pointer
    exchange_offer_state   pointer
    exchange_fetch         pointer int real pointer pointer
    exchange_set_loss_scale pointer real
    exchange_get_velocity  pointer size pointer
    exchange_set_velocity  pointer size pointer
    exchange_get_progress  pointer pointer
    exchange_mark          pointer
    exchange_mark_only     pointer pointer size
    exchange_keep_copy     pointer int
    exchange_load_copy     pointer
    exchange_hold_deadlines pointer int
    exchange_describe_state pointer pointer pointer
    exchange_drop_state    pointer
    exchange_take_owed     pointer size pointer pointer
    exchange_create_empty  pointer
    exchange_replan        pointer pointer pointer size pointer
    exchange_release       pointer int64
    exchange_close         pointer
    exchange_keep          pointer pointer pointer size
    exchange_get_kept      pointer pointer
    exchange_restore       pointer int
    exchange_forget        pointer
    memory_create          size int pointer pointer
    memory_copy            pointer pointer size pointer int
    memory_destroy         pointer
    hand_out               pointer pointer pointer size pointer pointer
    states_describe        pointer pointer pointer
    states_get             pointer size pointer pointer
    states_destroy         pointer
    fetch_finish           int64
    checkpoint_open        pointer size pointer
    checkpoint_get_info    pointer pointer
    checkpoint_residuals   pointer pointer pointer
    checkpoint_destroy     pointer
    checkpoint_move_to_step pointer size uint64
    named_create           pointer pointer
    named_start            pointer pointer pointer
    named_start_on_gpu     pointer pointer pointer pointer
    named_join             pointer int pointer
    named_set_match_timeout pointer int64
    named_result           pointer size pointer pointer
    named_take_result      pointer size pointer pointer
    named_last_joined      pointer pointer
    named_sent_bytes       pointer pointer
    named_destroy          pointer
    delta_create           pointer pointer pointer size int int size pointer
    delta_all_gather       pointer text pointer pointer size pointer pointer
    delta_limit            pointer uint64
    delta_vote             pointer pointer size pointer size pointer int64 pointer pointer size pointer
    delta_get_statistics   pointer pointer
    delta_get_rounds       pointer pointer
    delta_destroy          pointer
    host_id                int pointer
    rdma_was_used          pointer
    sizes_of               pointer pointer
    link_use               pointer pointer
    step_count
    step_report            pointer
    step_summarise         size pointer
    has_nvlink             int int pointer
    share_room             pointer int uint64 pointer
    share_create           size pointer pointer
    share_destroy          pointer
    membership_create      text text int pointer pointer
    membership_next        pointer int64 pointer
    membership_has_news    pointer pointer
    membership_abort       pointer
    membership_destroy     pointer
    server_create          pointer text text pointer
    server_address         pointer pointer
    server_wait            pointer int64 pointer
    server_destroy         pointer
    parameters_create      pointer pointer pointer size pointer pointer
    parameters_push        pointer size pointer real
    parameters_skip        pointer size
    parameters_abandon     pointer
    parameters_pull        pointer size pointer pointer
    parameters_version     pointer size pointer
    parameters_lead        pointer size pointer
    parameters_flush       pointer
    parameters_destroy     pointer
    sync_takes             text pointer pointer
    sync_set_stream        pointer pointer
    sync_create            pointer pointer size text pointer
    sync_before_update     pointer
    sync_after_update      pointer
    sync_average           pointer
    sync_needs             pointer pointer pointer
    sync_set_steps         pointer uint64
    sync_save              pointer pointer size pointer
    sync_load              pointer pointer size
    sync_get_statistics    pointer pointer
    sync_destroy           pointer
    elastic_create         pointer pointer pointer
    elastic_create_member  pointer pointer pointer pointer
    elastic_address        pointer pointer
    elastic_add_exchange   pointer pointer size pointer pointer
    elastic_momentum       pointer size size pointer
    elastic_begin_step     pointer pointer
    elastic_set_check      pointer uint64
    elastic_wait_for_all   pointer
    elastic_submit         pointer size size pointer pointer
    elastic_skip           pointer size
    elastic_finish_step    pointer pointer
    elastic_finished_step  pointer pointer
    sync_create_elastic    pointer pointer size text pointer
    elastic_get_velocity   pointer size size pointer
    elastic_set_velocity   pointer size size pointer
    elastic_scale_residuals pointer size real
    elastic_has_state      pointer pointer
    elastic_save           pointer pointer pointer
    elastic_load           pointer pointer pointer size int
    elastic_fetch          pointer pointer pointer pointer
    elastic_gather         pointer pointer size pointer pointer pointer
    elastic_leave          pointer
    elastic_abort          pointer
    elastic_get_statistics pointer pointer
    elastic_destroy        pointer
"""


def _load():
    functions = load_library()  # its calls run without Python's lock
    for name in ("version", "last_error", "error_name"):
        getattr(functions, f"tersum_{name}").restype = c_char_p
    for line in _FUNCTIONS.strip().splitlines():
        name, *types = line.split()
        getattr(functions, f"tersum_{name}").argtypes = [_TYPES[type_] for type_ in types]
    return functions


_functions = _load()


def version():
    """Of the library."""
    return _functions.tersum_version().decode()


def call(name, *arguments):
    """Calls tersum_NAME and raises its error."""
    code = getattr(_functions, f"tersum_{name}")(*arguments)
    if code:
        kind = _functions.tersum_error_name(code).decode()
        error = _KINDS.get(kind, Error)(_functions.tersum_last_error().decode(errors="replace"))
        error.code = kind
        error.reason = REASONS[_functions.tersum_last_error_reason()]
        rank = _functions.tersum_last_error_rank()
        error.rank = rank if rank >= 0 else None
        raise error


def has_used_rdma() -> bool:
    """Returns whether a connection of this process has chosen RDMA since the last avoid_rdma()."""
    was_used = c_int()
    call("rdma_was_used", ctypes.byref(was_used))
    return bool(was_used.value)


def avoid_rdma() -> None:
    """Makes this process's later connections use TCP between hosts. Open ones stay as they are."""
    call("rdma_avoid")


def destructor(name: str, attribute: str = "_handle") -> Callable[[object], None]:
    """Returns a __del__ method that passes the handle in `attribute`, if any, to tersum_NAME.

    The method uses no global and no builtin, because at exit Python may set a module's globals to
    None before it frees the object.
    """
    destroy = getattr(_functions, f"tersum_{name}")

    def __del__(self: object) -> None:
        handle, self.__dict__[attribute] = self.__dict__.get(attribute), None
        if handle:
            destroy(handle)

    return __del__


def get(name, handle, type_, *arguments):
    """What tersum_NAME writes to its last argument."""
    value = type_()
    call(name, handle, *arguments, ctypes.byref(value))
    return value.value


def choose(what, name, table):
    """The number of `name`, one of the names in `table`."""
    if name not in table:
        raise InvalidArgument(f"{what} is {name!r}: use one of {', '.join(table)}")
    return table[name]
