"""Hands the gradients of TensorFlow to a Reducer, eagerly or from a graph."""

from __future__ import annotations

import collections
import functools
import itertools
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import tensorflow as tf  # type: ignore[import-not-found, import-untyped, unused-ignore]

from tersum._exchange.replicas import mixed

from .._host.calls import Array
from .._host.early import Backward, Site
from .._host.reducer import Reducer
from .._host.sources import Dense, Source, Sparse, described, source_of
from .._operator import graphs, host
from .._operator.collectives import rows_spec, same_spec
from ..common.exceptions import HorovodInternalError

_passes = itertools.count()


def _eagerly(function: Callable[..., Any], *arguments: Any) -> Any:
    """Calls `function`, and raises its errors as a node of a graph would."""
    try:
        return function(*arguments)
    except (HorovodInternalError, ValueError) as error:
        raise host.error_of(error) from error


def _parts(gradient: Any) -> list[Any]:
    """Returns the tensors or arrays that a gradient consists of."""
    if isinstance(gradient, (tf.IndexedSlices, Sparse)):
        return [gradient.values, gradient.indices]
    return [] if gradient is None else [gradient]


def _regrouped(parts: Sequence[Any], like: Sequence[Any]) -> list[Any]:
    """Undoes _parts() for a list of gradients. Sparse ones become Sparse."""
    rest = iter(parts)
    groups = [[next(rest) for _ in _parts(gradient)] for gradient in like]
    return [Sparse(*group) if len(group) == 2 else next(iter(group), None) for group in groups]


def _as_gradient(result: Any, gradient: Any, source: Source) -> Any:
    """Converts the result for `gradient`, which may have been of another kind or None."""
    if not isinstance(result, Sparse):
        return result
    values, indices = map(tf.convert_to_tensor, result)
    if isinstance(gradient, tf.IndexedSlices):
        indices = tf.cast(indices, gradient.indices.dtype)
        return tf.IndexedSlices(values, indices, gradient.dense_shape)
    return tf.IndexedSlices(values, tf.cast(indices, tf.int32), tf.constant(source.shape))


def _prepared(gradient: Any, sparse_as_dense: bool) -> Any:
    """Returns a gradient as None, a tensor, or IndexedSlices with indices of 64 bits."""
    if isinstance(gradient, tf.IndexedSlices) and not sparse_as_dense:
        return Sparse(gradient.values, tf.cast(gradient.indices, tf.int64))
    return None if gradient is None else tf.convert_to_tensor(gradient)


@functools.cache
def _digester(dtype: Any) -> Any:
    """Returns the function for a digest. It is one op, so the steps that skip it pay little."""

    def digest(tensor: Any) -> Any:
        flat = tf.cast(tf.reshape(tensor, [-1]), tf.float32)
        words = tf.bitcast(tf.where(tf.math.is_nan(flat), np.inf, flat), tf.int32)
        positions = tf.range(tf.size(flat, tf.int64))  # GPUs lack most kernels for 32 bits.
        return tf.reduce_sum(mixed(tf.cast(words, tf.int64), positions, tf.bitwise.right_shift))

    signature = [tf.TensorSpec(None, dtype)]
    return tf.function(
        digest, signature, autograph=False, experimental_attributes={"_noinline": True}
    )


def _digests(values: Sequence[Any]) -> list[Any]:
    tensors = [tf.stop_gradient(tf.convert_to_tensor(value)) for value in values]
    return [_digester(tensor.dtype)(tensor) for tensor in tensors]


def _sum_of(parts: Sequence[Any]) -> Any:
    """Returns a number that is not finite if any element is not. A sum is the fastest test."""
    sums = [tf.cast(tf.reduce_sum(part), tf.float32) for part in parts if part.dtype.is_floating]
    return tf.add_n(sums) if sums else tf.constant(0.0)


def _fingerprint(gradient: Any) -> Any:
    """Returns a hash of a gradient's bytes, as an int64."""
    with tf.device("/CPU:0"):
        hashes = [tf.fingerprint(tf.expand_dims(part, 0))[0] for part in _parts(gradient)]
        return tf.reduce_sum(tf.bitcast(hashes, tf.int64)) if hashes else tf.constant(0, tf.int64)


def _stage(_: Source, gradient: Dense) -> Dense:
    return host.copy_of(gradient)


def _reduce_eagerly(
    reducer: Reducer, site: Site, checked: list[Any], prepared: list[Any], scale: Any
) -> tuple[bool, list[Any]]:
    parts = [part for gradient in prepared for part in _parts(gradient)]
    local = _regrouped(list(map(np.asarray, parts)), prepared)
    results = reducer.reduce(
        site.sources,
        local,
        float(scale),
        applies=site.applies,
        is_graph=False,
        stage=_stage,
        may_overflow=not np.isfinite(_sum_of(parts)),
        hash_of=lambda index: int(_fingerprint(prepared[index])),
    )
    if reducer.check:
        reducer.check(list(map(int, _digests(checked))))
    tensors = list(prepared)
    for index, result in enumerate(results or ()):
        if result is not local[index]:
            tensors[index] = graphs.tensor_of(result) if isinstance(result, np.ndarray) else result
    return results is not None, tensors


class _HostSide:
    """The functions that the nodes of one site call. They must not keep the graph alive."""

    def __init__(self, reducer: Reducer, site: Site, layout: list[Any], hashed: list[int]) -> None:
        """`hashed` has the indices of the gradients whose fingerprints the graph computes."""
        self._reducer, self._site, self._layout, self._hashed = reducer, site, layout, hashed
        # Another node may use the reducer between finish() and its check.
        self._checks: collections.deque[Callable[[Sequence[int]], None]] = collections.deque()

    def offer(self, index: int, number: Array, scale: Array, gradient: Array) -> list[Array]:
        backward = Backward(self._site, int(number), float(scale))
        self._reducer.offer(backward, index, gradient, _stage)
        return [number]

    def finish(
        self, number: Array, scale: Array, total: Array, hashes: Array, *arrays: Array
    ) -> list[Array]:
        reducer, site, local = self._reducer, self._site, _regrouped(arrays, self._layout)
        known: dict[int, int] = dict(zip(self._hashed, hashes.tolist()))

        def hash_of(index: int) -> int:
            if index in known:
                return known[index]
            with graphs.eager_mode():  # The graph was traced before any tape had the variable.
                return int(_fingerprint(local[index]))

        with reducer.plan.lock:
            reduced = reducer.reduce(
                site.sources,
                local,
                float(scale),
                applies=site.applies,
                is_graph=True,
                stage=_stage,
                backward=Backward(site, int(number), float(scale)),
                may_overflow=not np.isfinite(total),
                hash_of=hash_of,
            )
            self._checks.extend([reducer.check] if reducer.check else [])
            flags = np.array(reduced is not None), np.array(reducer.check is not None)
        return [*flags, *(part for gradient in reduced or local for part in _parts(gradient))]

    def check(self, *digests: Array) -> list[Array]:
        self._checks.popleft()(list(map(int, digests)))
        return [np.array(True)]


def _add_offers(
    reducer: Reducer, side: _HostSide, gradients: dict[int, Any], scale: Any
) -> tuple[Any, list[Any]]:
    """Adds a node for each gradient, which waits for no other. Returns the pass's number too."""
    if not gradients or reducer.options.spec is None or graphs.is_saving():
        return tf.constant(-1, tf.int64), []
    spec = [tf.TensorSpec([], tf.int64)]
    # Tapes share a plan. One that took it before an earlier one has ended would be rolled back.
    with tf.control_dependencies(graphs.lasts().get(reducer.plan, [])):
        (number,) = host.on_host(lambda: [np.array(next(_passes))], [], spec)
    return number, [
        host.on_host(functools.partial(side.offer, index), [number, scale, gradient], spec)[0]
        for index, gradient in gradients.items()
    ]


def _reduce_in_graph(
    reducer: Reducer, site: Site, checked: list[Any], prepared: list[Any], scale: Any
) -> tuple[Any, list[Any]]:
    parts = [part for gradient in prepared for part in _parts(gradient)]
    noted, members = graphs.noted(), reducer.options.process_set.process_set_id
    taped = {source for source in site.sources if site.applies and source in noted}
    hashed = [i for i, s in enumerate(site.sources) if s in taped or (site.applies and s.pending)]
    noted.update([] if site.applies else site.sources)
    side = _HostSide(reducer, site, _regrouped([0] * len(parts), prepared), hashed)
    early = {
        index: gradient
        for index, (source, gradient) in enumerate(zip(site.sources, prepared))
        if len(_parts(gradient)) == 1 and source in site.eligible and source not in taped
    }
    number, offers = _add_offers(reducer, side, early, scale)
    hashes = tf.convert_to_tensor([_fingerprint(prepared[index]) for index in hashed], tf.int64)
    inputs, flag = [number, scale, _sum_of(parts), hashes, *parts], tf.TensorSpec([], tf.bool)
    outputs = [flag, flag]
    for gradient in prepared:
        outputs += map(rows_spec if isinstance(gradient, Sparse) else same_spec, _parts(gradient))
    turn = None if reducer.is_alone() else graphs.Key(members, "gradients", is_turn=True)
    with tf.control_dependencies(offers):
        is_due, must_check, *tensors = host.on_host(side.finish, inputs, outputs, members, turn)
    graphs.lasts()[reducer.plan] = [is_due]

    def check() -> Any:
        turn = graphs.Key(members, "check of replicas", is_turn=True)
        return host.on_host(side.check, _digests(checked), [flag], members, turn)[0]

    is_checked = tf.cond(must_check, check, lambda: tf.constant(True))
    with tf.control_dependencies([is_checked]):  # A session runs only what is needed.
        is_due, *tensors = map(tf.identity, [is_due, *tensors])
    return is_due, _regrouped(tensors, prepared)


def reduce(
    reducer: Reducer,
    variables: Sequence[Any],
    values: Sequence[Any],
    gradients: Sequence[Any],
    scale: Any,
    applies: bool,
) -> tuple[Any, list[Any]]:
    """Returns whether the step has had all its backward passes, and the reduced gradients.

    values: the variables again, or the tensors that stand for them in a stateless call.
    """
    if tf.distribute.get_strategy().num_replicas_in_sync > 1:
        raise ValueError("Horovod cannot run under a tf.distribute strategy: use one of the two")
    sources = [source_of(v) if hasattr(v, "assign") else described(v, False) for v in variables]
    prepared = [_prepared(gradient, reducer.options.sparse_as_dense) for gradient in gradients]
    checked = [value if source.is_variable else 0.0 for source, value in zip(sources, values)]
    arguments = reducer, Site(sources, applies), checked, prepared, tf.cast(scale, tf.float32)
    if tf.executing_eagerly():
        is_due, results = _eagerly(_reduce_eagerly, *arguments)
    else:
        is_due, results = _reduce_in_graph(*arguments)
    return is_due, list(map(_as_gradient, results, gradients, sources))


def when(condition: Any, then: Callable[[], Any], otherwise: Callable[[], Any]) -> None:
    """Runs one of two functions for its effect."""

    def branch(function: Callable[[], Any]) -> Any:
        function()
        return tf.constant(True)

    tf.cond(condition, lambda: branch(then), lambda: branch(otherwise))


to_tensor = tf.convert_to_tensor
