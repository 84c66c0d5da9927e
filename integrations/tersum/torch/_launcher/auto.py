"""Carries out TERSUM_AUTO: it decides for each model what Tersum does, and says so.

All ranks of a model gather the same facts, and so they come to the same decision.
"""

from __future__ import annotations

import dataclasses
import os
import weakref
from typing import Any

import torch.distributed as dist

from ... import _patches, _unused
from ..._communicator import _configuration
from ..._library import Error
from .. import _agreement, _groups, _shares
from .._attach import Attachment, Options, optimizers_of
from .._attach.others import name_of
from .._counters import amount
from .._gradients import local
from .._gradients.rules import Choice
from .._gradients.tap import all_parameters
from .._link import rate_in_words
from .._rendezvous import problem_with_settings
from .._weights import DELTA, DELTA_ON_GPU, spec_of
from .._wrappers import is_deepspeed
from . import choices, ending, link_times, memory, sizes
from .choices import NONE, Choices
from .hardware import gather

VARIABLE = "TERSUM_AUTO"
_PEAK_STEPS = 2  # The optimizer's state exists only from the second step on.
_MOST_PASSES = 1000  # A model whose steps cannot be counted is watched for so many forward passes.

spec = ""  # the value of the variable, as begin() has read it
problem = ""  # says why that value is invalid
weights_of_untrained = ""  # DELTA once that is known to pay for a trained model


def begin() -> None:
    """Reads the variable, and makes its value the default compressor, unless the user has one."""
    global spec, problem
    spec, problem = os.environ.get(VARIABLE, "").strip(), ""
    if not spec:
        return
    if not _users_compressor():
        os.environ.pop("TERSUM_COMPRESSOR", None)
    try:
        with _configuration({"compressor": spec}):
            pass
    except Error as error:
        if not problem_with_settings(needs_secret=False):  # or Options reports that variable
            problem = (
                f"{str(error).replace('TERSUM_COMPRESSOR', VARIABLE).rstrip('.')}. {VARIABLE} "
                "takes a compressor spec such as preset:lean, or none for only what is lossless. "
                "Unset it to turn Tersum off"
            )
        return
    if not _users_compressor() and not os.environ.get("TERSUM_TORCH_SYNC", "").strip():
        os.environ["TERSUM_COMPRESSOR"] = os.environ[_unused.EXPORTED] = spec


def _users_compressor() -> str:
    """Returns the value of TERSUM_COMPRESSOR if the user has set it, and else ""."""
    value = os.environ.get("TERSUM_COMPRESSOR", "").strip()
    return "" if value == os.environ.get(_unused.EXPORTED) else value


def _users_choices() -> Choices:
    """Returns the values of those of the three variables that the user has set."""
    _, weights, accumulation = (os.environ.get(name, "").strip() for name in choices.VARIABLES)
    has_rules = bool(os.environ.get("TERSUM_COMPRESSOR_RULES", "").strip())
    return Choices(_users_compressor() or spec * has_rules, weights, accumulation)


def leave_alone(model: Any, reason: str, is_first: bool) -> None:
    """Says that Tersum does nothing for a model, if this is the model's first rank."""
    ending.note_left_out(model, f"{VARIABLE} has left it alone")
    if is_first:
        ending.say(f"leaves {name_of(model)} alone and uncompressed, because {reason}")


class _Steps:
    """Counts a model's optimizer steps, and meanwhile notes the peak of the GPU's memory."""

    def __init__(self, model: Any, gpu: memory.Gpu) -> None:
        self._model, self._gpu, self._passes = weakref.ref(model), gpu, 0
        self._counts: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()
        self._first = model.global_steps if is_deepspeed(model) else 0
        self.close = _patches.AFTER_STEP.add_method(self._after_step)

    def _after_step(self, optimizer: Any, *_: Any) -> None:
        """Counts a step of an optimizer that updates the model."""
        self._gpu.sample()
        model = self._model()
        if model is not None and optimizers_of(all_parameters(model), [optimizer]):
            self._counts[optimizer] = self._counts.get(optimizer, 0) + 1

    def have_shown_peak(self, backends: list[_groups.Backend]) -> bool:
        """Returns whether all ranks have made enough steps. It is collective, once in each pass."""
        model: Any = self._model()
        self._gpu.sample()
        self._passes += 1
        steps = max(self._counts.values(), default=0)
        if is_deepspeed(model):  # Its ranks count alike, and one may run a forward pass alone.
            return bool(model.global_steps - self._first >= _PEAK_STEPS)
        return all(gather(backends, steps >= _PEAK_STEPS or self._passes > _MOST_PASSES))


class Decision:
    """Decides what Tersum does for one model. It does not keep the model alive."""

    def __init__(self, model: Any, options: Options) -> None:
        """Compares the ranks' variables, measures the link, and chooses. Collective.

        Raises ValueError if a variable is invalid, or differs between the ranks.
        """
        self._model, self._options = weakref.ref(model), options
        self._fixed = _users_choices()
        groups = link_times.groups_of(model)
        self._require_same(groups)
        self._backends = list(map(_groups.backend_of, groups)) or [_groups.backend_of()]
        self._is_first = dist.get_rank() == 0
        self._gradients, self._survey = link_times.look_at(model)
        self._weights = sizes.weights_of(model)
        self._notes: list[str] = []  # each says what memory has ruled out
        self._gpu = memory.Gpu(device) if (device := sizes.gpu_of(model)) else None
        self._steps = _Steps(model, self._gpu) if self._gpu else None
        self._facts = self._gather_facts(model)
        self._choices = self._choose(self._fit_host_memory())
        self.is_left_alone, self._is_waiting = False, False

    def _require_same(self, groups: list[dist.ProcessGroup]) -> None:
        """Raises ValueError unless all ranks have the same, valid variables. Collective."""
        settings = [
            _agreement.Setting(argument, variable, value, str(bool(value)))
            for argument, variable, value in zip(Choices._fields, choices.VARIABLES, self._fixed)
        ]
        settings[1:] = [one._replace(meaning=one.value) for one in settings[1:]]
        compressor = self._fixed.compressor or spec
        meaning = _agreement.written_out(compressor)
        settings.append(_agreement.Setting("spec", VARIABLE, compressor, meaning))
        try:
            with _agreement.called_by(problem=problem or self._options.problem):
                _agreement.require_same(groups, settings, lambda: (spec_of(""), local.spec_of("")))
        except dist.DistBackendError as error:
            if "TERSUM_COMPRESSOR differs" in str(error):
                error.args = (
                    f"{error}. That is {VARIABLE}={spec} here: set it alike on all hosts",
                )
            raise

    def _gather_facts(self, model: Any) -> choices.Facts | None:
        """Returns the facts of the model's first rank, or None on a single host. Collective."""
        survey, weights = self._survey, self._weights
        if survey.link is None:
            return None
        crosses = weights is not None and any(map(survey.spans_hosts, weights.groups))
        own = crosses, self._gradients, weights and weights[:4], sizes.crossing_passes(model)
        ranks = gather(self._backends, own)
        _, gradients, numbers, passes = ranks[0]
        self._gradients = sizes.GradientSizes(*gradients)
        if weights is not None and all(one[0] for one in ranks):
            weights = sizes.WeightSizes._make([*numbers, *weights[4:]])
        else:
            weights = None
        arguments = self._gradients, weights, passes, survey.ranks_on_host
        return choices.Facts(survey.link, survey.rdma, *arguments)

    def _choose(self, fixed: Choices) -> Choices:
        """Returns the best choices beside the `fixed` ones. Collective."""
        if self._facts is None:
            is_fast = link_times.fast_way_inside(self._gradients, self._survey)
            compressor = fixed.compressor or (NONE if is_fast else spec)
            return Choices(compressor, fixed.weights or NONE, fixed.accumulation or NONE)
        is_chooser = not any(backend.rank() for backend in self._backends)
        own = choices.best(self._facts, spec, fixed) if is_chooser else None
        return Choices(*gather(self._backends, own)[0])

    def _fit_host_memory(self) -> Choices:
        """Returns the user's choices, and "none" for what hosts have no room for. Collective."""
        fixed, facts = self._fixed, self._facts
        if facts is None or facts.weights is None or os.environ.get("TERSUM_DELTA_BYTES"):
            return fixed
        room = min(gather(self._backends, min(map(memory.host_room, self._backends))))
        wanted = self._choose(fixed)
        needs = memory.host_bytes(facts.gradients, facts.weights, facts.link.hosts)
        for name, size in zip(Choices._fields[1:], needs):
            if (value := getattr(wanted, name)) == NONE:
                continue
            if size > room and not getattr(fixed, name):
                fixed = fixed._replace(**{name: NONE})
                self._notes.append(
                    f"{name}={value} needs {amount(size)} on a host, which has {amount(room)} for "
                    "it; with TERSUM_DELTA_BYTES it takes a part"
                )
            else:
                room = max(0, room - size)
        return fixed

    def _fit_gpu_memory(self) -> bool:
        """Drops choices whose buffers do not fit. Returns False while that is unknown. Collective.

        What the user has set, and a compressor with residuals, begins at once in any case.
        """
        if self._gpu is None or self._steps is None or self._choices.is_plain:
            return True
        if self._is_waiting and not self._steps.have_shown_peak(self._backends):
            return False
        room = min(gather(self._backends, self._gpu.room_for_buffers(self._is_waiting)))
        needed = memory.buffer_bytes(self._gradients, self._survey, self._choices)
        is_forced = set(self._fixed) - {"", NONE} or Choice(spec, ";").can_keep_state
        if needed <= room or is_forced:
            return True
        if not self._is_waiting:
            self._is_waiting = True
            if self._is_first:
                ending.say(
                    f"lets {name_of(self._model())} make {_PEAK_STEPS} steps uncompressed, to see "
                    f"whether its GPUs have room for {amount(needed)} of buffers"
                )
            return False
        self._notes.append(f"a step leaves a GPU {amount(room)} for {amount(needed)} of buffers")
        for name in reversed(Choices._fields):
            if memory.buffer_bytes(self._gradients, self._survey, self._choices) > room:
                self._choices = self._choices._replace(**{name: NONE})
        if self._choices[:2] == (NONE, NONE):
            self._choices = Choices(NONE, NONE, NONE)
        return True

    def _reason_to_leave_alone(self) -> str:
        """Returns why nothing has been chosen, and how the user can overrule that."""
        link, rdma = self._survey.link, self._survey.rdma
        if self._notes:
            reason = "; and ".join(self._notes)
        elif self._fixed.is_plain:
            reason = "its variables say so"
        elif link is None:
            way = link_times.fast_way_inside(self._gradients, self._survey)
            reason = "its ranks share one host" + f", where nothing beats {way}" * bool(way)
        elif NONE in (spec, self._fixed.compressor) and self._weights is None:
            reason = "it has no sharded weights, and only a compressor would save time"
        elif rdma > link.bytes_per_second:
            reason = f"Tersum would save no time against {rate_in_words(rdma)} of RDMA"
        else:
            reason = (
                f"Tersum would save no time on a link of {rate_in_words(link.bytes_per_second)} "
                f"(measured with {link.probed_bytes / 1e6:.3g} MB)"
            )
        if spec == NONE or self._fixed.compressor:
            return reason + f". {VARIABLE}={NONE} chooses nothing lossy" * (spec == NONE)
        return f"{reason}. {Choices(spec).as_variables(False)} compresses it all the same"

    def options(self) -> Options | None:
        """Returns the options for the model, or None to leave it as it is. Collective.

        After None, call it again in the next pass, unless `is_left_alone` is True.
        """
        global weights_of_untrained
        if not self._fit_gpu_memory():
            return None
        chosen, model = self._choices, self._model()
        has_rules = bool(os.environ.get("TERSUM_COMPRESSOR_RULES", "").strip())
        if chosen.is_plain and not (has_rules or self._options.overlap):
            self.is_left_alone, self._steps = True, None
            leave_alone(model, self._reason_to_leave_alone(), self._is_first)
            return None
        if self._facts is not None and not (self._notes or self._is_waiting):
            weights_of_untrained = DELTA * choices.delta_pays_if_frozen(self._facts)
        variables = chosen.as_variables(self._weights is not None)
        notes = "".join(f"; {note}" for note in self._notes)
        if given := [name for name, value in zip(choices.VARIABLES, self._fixed) if value]:
            notes += f"; it has kept your {' and '.join(given)}"
        ending.note_choices(model, f". {VARIABLE} has chosen {variables}{notes}")
        # Where a value is empty, compress() reads the user's variable.
        own = Choices(*("" if given else one for given, one in zip(self._fixed, chosen)))
        if self._weights is None:
            own = Choices(own.compressor)
        return dataclasses.replace(self._options, **own._asdict())

    def before_forward(self, attachment: Attachment) -> bool:
        """Moves shares to the GPUs, if a step's peak leaves room. Collective.

        Returns False if it is to be called again before the next forward pass with gradients.
        """
        counters = attachment.handle._counters
        names = [
            name
            for name in Choices._fields[1:]
            if getattr(self._choices, name) != NONE and not getattr(self._fixed, name)
        ]
        if self._gpu is None or self._steps is None or not names or attachment.handle.is_closed:
            return True
        # After a late start, the peak must first be seen with the buffers.
        if self._is_waiting:
            self._is_waiting, self._steps = False, _Steps(self._model(), self._gpu)
        if not self._steps.have_shown_peak(self._backends):
            return False
        keepers = [_shares.keepers_of(counters, name) for name in names]
        needs = [sum(one.pinned_bytes() for one in its) for its in keepers]
        ranks = gather(self._backends, [self._gpu.room_for_shares(), *needs])
        room, moved = min(one[0] for one in ranks), {}
        for index, name in enumerate(names):
            if 0 < (size := max(one[1 + index] for one in ranks)) <= room:
                room -= size
                moved[name] = DELTA_ON_GPU if name == "weights" else local.LOCAL_ON_GPU
                for keeper in keepers[index]:
                    keeper.move_to_gpu()
        self._choices = self._choices._replace(**moved)
        if moved and self._is_first:
            ending.say(
                f"a step's peak leaves room on the GPUs, so for {name_of(self._model())} "
                f"{VARIABLE} has now chosen {self._choices.as_variables(True)}"
            )
        return True
