"""Lets a compiled program call the host in order. All private names of JAX and optax are here.

The call is a custom call of XLA's FFI that takes and returns a token, so XLA neither drops nor
reorders it. Its handlers are jaxlib's own, so no compiler is needed. A program on one device lends
them its buffers. Otherwise JAX copies the arrays to host memory and back, as for io_callback().
"""

from __future__ import annotations

import dataclasses
import inspect
import types
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from .._library import InvalidArgument

OLDEST = (0, 10)
# The handlers of jaxlib that lend XLA's buffers, by platform.
HANDLERS = {"cpu": "xla_buffer_python_cpu_callback", "cuda": "xla_buffer_python_gpu_callback"}

try:
    import jax

    if jax.__version_info__ < OLDEST:
        raise ImportError(f"this is JAX {jax.__version__}")
    from jax._src.callback import _callback_op_sharding, emit_python_callback
    from jax._src.core import abstract_token
    from jax._src.dispatch import (
        apply_primitive,
        prim_requires_devices_during_lowering,
        runtime_tokens,
    )
    from jax._src.effects import (
        Effect,
        control_flow_allowed_effects,
        lowerable_effects,
        ordered_effects,
        shardable_ordered_effects,
    )
    from jax._src.ffi import build_ffi_lowering_function
    from jax._src.interpreters.mlir import TokenSet, register_lowering
    from jax._src.sharding_impls import SPMDAxisContext
    from jax._src.xla_bridge import backends_are_initialized
    from jax.experimental.buffer_callback import Buffer  # noqa: F401  (it comes with the handler)
    from jax.extend.core import Primitive
    from jax.extend.mlir import ir as ir
    from jax.interpreters import ad, batching
except ImportError as error:
    raise ImportError(
        f"tersum.jax needs JAX {OLDEST[0]}.{OLDEST[1]} or newer with ordered calls of XLA's FFI "
        f'({error}): pip install "jax>=0.10,<0.13"'
    ) from error

Arrays = Sequence[NDArray[Any]]


class Call(Protocol):
    """What Tersum's primitive does. It must be hashable by value."""

    @property
    def name(self) -> str:
        """The name of the public function, for error messages."""

    @property
    def shapes(self) -> Sequence[tuple[int, ...]] | None:
        """The shapes of the outputs, or None for those of the inputs."""

    def lower(self, emitter: Emitter, operands: Sequence[Any]) -> Sequence[Any]:
        """Emits the call, and returns its results."""


def bind(arrays: Sequence[Any], call: Call) -> list[jax.Array]:
    """Makes `call` on `arrays`, or under `jit` records it, and returns its outputs."""
    return list(_primitive.bind(*arrays, call=call))


@dataclasses.dataclass(frozen=True)
class HostCall:
    """A call of a Python function on arrays, eagerly or from a compiled program.

    Equal calls share a compiled program, so `function` must be hashable by value.

    name: the name of the public function, for error messages.
    function: is called with the inputs and outputs in host memory, and must not keep them.
    shapes: the shapes of the outputs, which have the inputs' dtypes. With None the outputs start as
        copies of the inputs, and `function` gets them as both arguments.
    """

    name: str
    function: Callable[[Arrays, Arrays], None]
    shapes: tuple[tuple[int, ...], ...] | None = None

    def __call__(self, arrays: Sequence[Any]) -> list[jax.Array]:
        """Runs `function` on `arrays` and returns the outputs. Under `jit` it records the call.

        Calls run in program order. Raises InvalidArgument under jax.grad() or jax.vmap(). An
        exception in `function` becomes a JaxRuntimeError, at the latest when an output is read.
        """
        return bind(arrays, self)

    def lower(self, emitter: Emitter, operands: Sequence[Any]) -> Sequence[Any]:
        """Emits the call, and returns its results. On one CPU device it needs no copies."""
        if emitter.lends and emitter.platform == "cpu":
            types = emitter.types, emitter.result_types
            return emitter.lend(self._run_in_place, operands, *types, in_place=self.shapes is None)
        return emitter.copy(self._run_on_copies, operands)

    def _run_in_place(self, _stream: int | None, given: Any, results: Any) -> None:
        outputs = [np.asarray(buffer) for buffer in results]
        self.function(outputs if self.shapes is None else list(map(np.asarray, given)), outputs)

    def _run_on_copies(self, *arrays: Any) -> Arrays:
        inputs = outputs = [np.array(array, order="C") for array in arrays]
        if self.shapes is not None:
            outputs = [np.empty(shape, one.dtype) for shape, one in zip(self.shapes, inputs)]
        self.function(inputs, outputs)
        return outputs


class _Communication(Effect):
    """The ordered effect that keeps JAX from dropping or reordering Tersum's Python callbacks."""

    def __str__(self) -> str:
        return "Tersum"


_EFFECT = _Communication()
for _kinds in (
    lowerable_effects,
    control_flow_allowed_effects,
    ordered_effects,
    shardable_ordered_effects,
):
    _kinds.add_type(_Communication)


def _result_types(*types: Any, call: Call) -> tuple[Sequence[Any], set[Effect]]:
    """Returns the abstract outputs and the effects of the callback `call`, for JAX's tracing.

    The outputs are like the abstract inputs `types`, but have `call.shapes` if those are given.
    """
    if call.shapes is not None:
        types = tuple(jax.core.ShapedArray(s, t.dtype) for s, t in zip(call.shapes, types))
    return types, {_EFFECT}


def _refuse_derivative(*_: Any, call: Call) -> None:
    """Always raises InvalidArgument. JAX calls it to differentiate one of Tersum's calls."""
    raise InvalidArgument(
        f"tersum.jax.{call.name} has no derivative: call it after jax.grad(), or on "
        "jax.lax.stop_gradient(...)"
    )


def _refuse_batch(*_: Any, call: Call) -> None:
    """Always raises InvalidArgument. JAX calls it for one of Tersum's calls under jax.vmap()."""
    raise InvalidArgument(
        f"tersum.jax.{call.name} cannot run under jax.vmap(): call it outside, on the stacked "
        "arrays"
    )


def _refuse_mesh(context: Any, name: str) -> None:
    """Raises InvalidArgument if the program that is being lowered cannot call Tersum.

    That is so inside a shard_map() or pmap() over several devices, and if the program's devices
    belong to several processes. `context` is JAX's axis context, and `name` is the function of
    tersum.jax that the message names.
    """
    if isinstance(context, SPMDAxisContext):
        if context.mesh.size > 1:
            raise InvalidArgument(
                f"tersum.jax.{name} would run once for each device of shard_map() or pmap(): use "
                "jax.lax.pmean() inside, and call Tersum outside"
            )
        return
    processes = {device.process_index for device in context.device_assignment}
    if len(processes) > 1:
        raise InvalidArgument(
            f"tersum.jax.{name} is in a program whose mesh spans {len(processes)} processes. XLA "
            "has then summed the gradients already, uncompressed: give each process a mesh of its "
            "own jax.local_devices(), and its own part of the batch"
        )


class Emitter:
    """Emits the custom calls for one use of Tersum's primitive, after those of earlier uses.

    lends: whether lend() is possible. XLA's partitioner accepts a token only in the handler that
        copies, so the program must run on one device.
    """

    def __init__(self, ctx: Any) -> None:
        """Takes JAX's lowering context."""
        self._ctx, self.token = ctx, ctx.tokens_in.get(_EFFECT)
        self.types, self.result_types = list(ctx.avals_in), list(ctx.avals_out)
        self.module, devices = ctx.module_context.module, ctx.module_context.axis_context
        self.platform = ",".join(ctx.module_context.platforms)
        is_alone = not isinstance(devices, SPMDAxisContext) and devices.num_devices == 1
        self.lends = is_alone and self.platform in HANDLERS

    def lend(
        self,
        function: Callable[[int | None, Any, Any], None],
        operands: Sequence[Any],
        types: Sequence[Any],
        result_types: Sequence[Any],
        in_place: bool = False,
        is_ordered: bool = True,
    ) -> list[Any]:
        """Emits function(CUDA stream or None, inputs, outputs), and returns its results.

        in_place: whether the results lie in the memory of the last operands.
        is_ordered: whether it comes after the ordered calls so far, and before later ones.
        """
        token, token_type = ([self.token], [abstract_token]) if is_ordered else ([], [])
        first, end, is_on_gpu = len(token), len(token) + len(operands), self.platform != "cpu"

        def handle(context: Any, *buffers: Any) -> tuple[()]:
            """Gets any token, the inputs, any token and the outputs."""
            stream = context.stream if is_on_gpu else None
            function(stream, buffers[first:end], buffers[end + first :])
            return ()

        module = self._ctx.module_context
        module.add_host_callback(handle)
        count = len(result_types) if in_place else 0
        aliases = {end - count + index: first + index for index in range(count)}
        ctx = self._ctx.replace(
            avals_in=[*token_type, *types], avals_out=[*token_type, *result_types]
        )
        operation = build_ffi_lowering_function(
            HANDLERS[self.platform], has_side_effect=True, operand_output_aliases=aliases
        )(ctx, *token, *operands, index=np.uint64(len(module.host_callbacks) - 1))
        results = list(operation.results)
        if is_ordered:
            self.token = results.pop(0)
        return results

    def copy(self, function: Callable[..., Arrays], operands: Sequence[Any]) -> list[Any]:
        """Emits a call of `function` on copies of all operands, and returns its results.

        With several devices, XLA gathers the arrays on the first one, which makes the call.
        """
        ctx = self._ctx
        results, self.token, _ = emit_python_callback(
            ctx,
            function,
            self.token,
            list(operands),
            ctx.avals_in,
            ctx.avals_out,
            has_side_effect=True,
            sharding=_callback_op_sharding(ctx.module_context.axis_context, None, ctx.avals_out),
        )
        return list(results)


def _lower(ctx: Any, *operands: Any, call: Call) -> Any:
    """Lowers `call` to XLA's custom calls after earlier ones, and returns its results.

    Raises InvalidArgument inside a shard_map() over several devices, or if the devices belong to
    several processes.
    """
    _refuse_mesh(ctx.module_context.axis_context, call.name)
    emitter = Emitter(ctx)
    results = call.lower(emitter, operands)
    ctx.set_tokens_out(ctx.tokens_in.update_tokens(TokenSet({_EFFECT: emitter.token})))
    return results


def _call_eagerly(*arrays: Any, call: Call) -> Any:
    """Runs the callback `call` on `arrays` outside `jit`, and returns its outputs.

    It first waits for the Tersum calls that this thread has dispatched before.
    """
    wait_for_calls()
    return apply_primitive(_primitive, *arrays, call=call)


_primitive = Primitive("tersum")
_primitive.multiple_results = True
_primitive.def_impl(_call_eagerly)
_primitive.def_effectful_abstract_eval(_result_types)
ad.primitive_jvps[_primitive] = _refuse_derivative
batching.primitive_batchers[_primitive] = _refuse_batch
prim_requires_devices_during_lowering.add(_primitive)
register_lowering(_primitive, _lower, cacheable=False)


def wait_for_calls() -> None:
    """Blocks until the Tersum calls that this thread has dispatched have succeeded or failed.

    It does not raise their errors: those appear when the program reads the failed call's results.
    """
    token = runtime_tokens.current_tokens.get(_EFFECT)
    try:
        if token is not None:
            token.block_until_ready()
    except jax.errors.JaxRuntimeError:
        # The failed call's results raise the error. The token would pass it on to all later calls.
        del runtime_tokens.current_tokens[_EFFECT]


def has_started() -> bool:
    """Returns whether JAX has initialized its backends, and so taken its devices."""
    return bool(backends_are_initialized())


def has_chosen_gpus() -> bool:
    """Returns whether the program, or jax.distributed.initialize(), has chosen JAX's GPUs."""
    return bool(jax.config.read("jax_cuda_visible_devices") != "all")


def choose_gpus(indices: Sequence[int]) -> None:
    """Restricts JAX to these indices among the visible GPUs. Call it before JAX has started."""
    jax.config.update("jax_cuda_visible_devices", ",".join(map(str, indices)))


def _calls_of_optax() -> Iterator[types.FrameType]:
    """Yields the frames of optax's functions on the call stack, from the innermost."""
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_globals.get("__name__", "").startswith("optax."):
            yield frame
        frame = frame.f_back


def states_of_callers() -> list[Any]:
    """Returns the states of the enclosing transformations, such as optax.chain().

    Those give each member only its own state, so the others are read from the call stack.
    """
    return [frame.f_locals.get("state") for frame in _calls_of_optax()]


def steps_skipped_by_caller() -> Any | None:
    """Returns the count of skipped steps of an enclosing optax.apply_if_finite(), or None.

    That wrapper decides from this rank's gradients whether the caller runs, and does not tell it,
    so the count is read from the call stack.
    """
    for frame in _calls_of_optax():
        if frame.f_code.co_qualname == "apply_if_finite.<locals>.update":
            return getattr(frame.f_locals.get("state"), "total_notfinite", None)
    return None
