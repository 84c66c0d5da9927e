"""Reads DeepSpeed engines."""

from __future__ import annotations

import contextlib
import inspect
import weakref
from collections.abc import Iterable
from typing import Any

import torch
import torch.distributed as dist

from .... import _patches
from ..._attach import optimizer_state
from ..._attach.kinds import base
from ..._attach.kinds.base import Kind, Listeners, OnGather, Patches
from ..._attach.policy import Policy
from ..._attach.records import record_of
from ..._attach.sizes import GradientSizes, Part, WeightSizes, elements_of
from ..._attach.states import Event, State
from .. import all_parameters
from . import private as _deepspeed
from .checkpoints import Loaded, catch_up
from .private import bytes_in_flight, is_stage3, trains


def _zero_window(engine: Any, counts: list[int]) -> int:
    """Returns the elements that ZeRO 2 and 3 have in flight: a bucket, or two gradients."""
    return max(int(engine.zero_reduce_bucket_size()), 2 * max(counts, default=1))


def _owners_in_flight(engine: Any, counts: list[int]) -> float:
    """Returns about which fraction of a DeepSpeed engine's ranks receive gradients at a time.

    All stages but ZeRO 2 send to all ranks at once.

    counts: The number of elements of each trained parameter.
    """
    if engine.zero_optimization_stage() != 2 or not any(counts):
        return 1
    elements = _zero_window(engine, counts)
    if engine.zero_round_robin_gradients():
        return min(1, elements / max(counts) / int(engine.seq_dp_world_size))
    return min(1, elements / sum(counts))


def _held_by_zero(engine: Any, counts: list[int]) -> tuple[int, int]:
    """Returns GradientSizes.held and held_locally for a DeepSpeed engine.

    counts: The number of elements of each trained parameter.
    """
    stage, sent = engine.zero_optimization_stage(), engine.communication_data_type
    own, summed = engine.get_data_types()
    if stage < 2:  # All gradients are in flight at once, but in place if the dtype stays.
        size = 0 if sent == summed else sum(counts) * sent.itemsize
        return size, size
    each = bytes_in_flight(engine)
    # The window has a bucket and one more gradient. Local sums still read the window before it.
    bucket, largest = int(engine.zero_reduce_bucket_size()), max(counts, default=0)
    neighbours = max(map(sum, zip(counts, counts[1:])), default=largest)
    newest = 0 if sent == own else largest * sent.itemsize
    held, locally = (min(one, sum(counts)) for one in (bucket + largest, 2 * bucket + neighbours))
    return int(each * held + newest), int(each * locally + newest)


def _converted_by_zero(engine: Any, counts: list[int]) -> int:
    """Returns the most bytes in which a gradient changes its dtype on its way through a window.

    Under ZeRO 3, a gradient that is larger than the bucket does not count. DeepSpeed alone converts
    it in the same way, and at the same time. Smaller ones have the memory of the freed bucket.

    counts: The number of elements of each trained parameter.
    """
    sent, (own, summed) = engine.communication_data_type, engine.get_data_types()
    each = 0 if sent == own else sent.itemsize
    if not is_stage3(engine):
        return int(each * max(counts, default=0))
    if sent != summed:
        each += summed.itemsize / engine.seq_dp_world_size
    bucket = int(engine.zero_reduce_bucket_size())
    largest = max((count for count in counts if count <= bucket), default=0)
    freed = bucket * sent.itemsize if engine.optimizer.contiguous_gradients else 0
    return int(max(0, each * largest - freed))


def _note_engine(engine: Any, /, *_: Any, **__: Any) -> None:
    """Takes an engine for the root of its module."""
    base.roots[engine.module] = weakref.ref(engine)


class DeepSpeedKind(Kind):
    """Reads a DeepSpeed engine, with any stage of ZeRO or with none."""

    @staticmethod
    def patches(on: Listeners, launched: Policy) -> Patches:
        def _load_checkpoint(original: Any, engine: Any, /, *args: Any, **kwargs: Any) -> Any:
            """Loads a checkpoint. TERSUM_AUTO does not decide here: ranks may load in turns."""
            if not launched.chooses and trains(engine):
                on.start(engine)
            path, client_state = original(engine, *args, **kwargs)
            if path is not None and not record_of(engine).is_decided:
                given = inspect.signature(original).bind(engine, *args, **kwargs).arguments
                loaded = Loaded.of(path, client_state)
                if not given.get("load_module_only"):  # One rank may load the weights alone.
                    on.tell(engine, Event.LOADED, loaded)
            return path, client_state

        def _save_checkpoint(original: Any, engine: Any, /, *args: Any, **kwargs: Any) -> Any:
            """Saves a checkpoint. All ranks first decide, if a loaded state would be lost."""
            record = record_of(engine)
            if not record.is_decided and record.loaded is not None and trains(engine):
                on.start(engine)
                if record.state is State.TAKEN and "save_checkpoint" in vars(engine):
                    return engine.save_checkpoint(*args, **kwargs)
            return original(engine, *args, **kwargs)

        def _before_deepspeed(engine: Any, /, *_: Any, **__: Any) -> None:
            """Handles the forward pass of an engine."""
            on.forward(engine)

        found: Patches = {
            _patches.NEW_ENGINE: lambda _, engine, /, *__, **___: on.tell(engine, Event.MADE),
            _patches.DEEPSPEED_FORWARD: _before_deepspeed,
            _patches.DEEPSPEED_LOAD: _load_checkpoint,
        }
        return {**found, _patches.DEEPSPEED_SAVE: _save_checkpoint} if launched.chooses else found

    @staticmethod
    def gather_patches(on_gather: OnGather) -> Patches:
        def before_fetch(offload: Any, /, sub_module: Any) -> None:
            """Runs before each module under ZeRO 3."""
            engine = base.root_of(offload.module)
            base.tell_gather(on_gather, engine, sub_module, _deepspeed.will_gather)

        return {
            _patches.NEW_ENGINE: lambda _, engine, /, *__, **___: _note_engine(engine),
            _patches.DEEPSPEED_FORWARD: _note_engine,  # An adapter begins to watch after the setup.
            _patches.ZERO_FETCH: before_fetch,
        }

    def groups(self) -> list[dist.ProcessGroup]:
        group: Any = getattr(self.model, "seq_data_parallel_group", None) or dist.group.WORLD
        return [group]

    def shard_groups(self) -> list[dist.ProcessGroup]:
        return self.groups()

    def has_shards(self) -> bool:
        """Counts an engine only if it uses ZeRO 3 and has no optimizer."""
        return is_stage3(self.model) and not self.can_train()

    def can_train(self) -> bool:
        return trains(self.model)

    def will_gather(self) -> bool:
        return _deepspeed.will_gather(self.model)

    def must_start_in_forward(self) -> bool:
        return self.will_gather() or bool(getattr(self.model, "pipeline_parallelism", False))

    def will_reduce(self, outputs: tuple[Any, ...]) -> bool:
        return _deepspeed.will_reduce(self.model) and super().will_reduce(outputs)

    def catch_up(self, source: Any, checkpoint: Any) -> None:
        catch_up(source, checkpoint)

    def steps(self) -> int | None:
        return int(self.model.global_steps)

    def optimizers(self) -> list[Any]:
        return [self.model.optimizer]

    def hidden_parameters(self) -> Iterable[torch.Tensor]:
        return getattr(self.model.optimizer, "fp32_partitioned_groups_flat", ())

    def thawed(self, optimizers: Iterable[Any]) -> contextlib.ExitStack:
        """Also unfreezes all that ZeRO has partitioned."""
        partitioned = _deepspeed.partitioned_parameters(self.model)
        return optimizer_state.thawed(optimizer_state.of_model(self.model), partitioned)

    def module_for_sync(self) -> Any:
        raise ValueError("sync() does not work with DeepSpeed: use a compressor")

    def refuse_unsupported(self) -> None:
        _deepspeed.refuse_unsupported(self.model)
        super().refuse_unsupported()

    def weights(self) -> WeightSizes | None:
        if (engine := self.model).zero_optimization_stage() == 0:
            return None
        parameters, fraction = all_parameters(engine), self._trained_fraction()
        elements = sum(map(elements_of, parameters))
        calls = [elements_of(one) * one.dtype.itemsize for one in parameters]
        if not is_stage3(engine):
            calls = [sum(size for size, one in zip(calls, parameters) if one.requires_grad)]
            elements, fraction = int(fraction * elements), 1
        parts = [Part.of(engine.seq_data_parallel_group, calls)]
        found = WeightSizes.of(parts, elements, fraction)
        if not is_stage3(engine):
            return found._replace(gathers=0)
        has_secondary = 0 < _deepspeed.secondary_ranks(engine) < engine.seq_dp_world_size
        return found._replace(gathers=0) if has_secondary else found  # ZeRO++ keeps it in a host.

    def _reduced_tensors(self) -> list[tuple[int, torch.dtype]]:
        partitioned = set(_deepspeed.partitioned_parameters(self.model))
        return [
            (elements_of(one), self.model.communication_data_type or one.dtype)
            for one in all_parameters(self.model)
            if one.requires_grad and (one in partitioned or not partitioned)
        ]

    def _messages(self, gradients: base.Buffers) -> tuple[base.Buffers, int]:
        return gradients, self.model.seq_dp_world_size if is_stage3(self.model) else 1

    def _completed(self, found: GradientSizes, counts: list[int], element: float) -> GradientSizes:
        engine = self.model
        stage, (held, locally) = engine.zero_optimization_stage(), _held_by_zero(engine, counts)
        has_window = is_stage3(engine) or _deepspeed.has_partitions(engine)
        return found._replace(
            is_scattered=stage > 0,
            is_all_reduced=stage < 3,
            held=held,
            held_locally=locally,
            without_window=_converted_by_zero(engine, counts) if has_window else held,
            owners_in_flight=_owners_in_flight(engine, counts),
            forbids_local=_deepspeed.loses_micro_batches(engine),
        )

    def _passes(self) -> int:
        is_deferred = self.model.zero_optimization_stage() < 2
        return 1 if is_deferred else int(self.model.gradient_accumulation_steps())


KIND = DeepSpeedKind
