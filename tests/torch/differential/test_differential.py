"""The quick run: the same programs in each run, so that a failure is the change's."""

import dataclasses
import gc

import pytest

from . import entries, runner
from .program import ENTRIES, Program, compose

pytestmark = pytest.mark.long(on="gpus")

SEEDS_IN_CI, FURTHER_SEEDS = 8, 190
AUTO_PROGRAMS = 17
CALLED_ENTRIES = [entry for entry in ENTRIES if entry != "auto"]
# Rare combinations: a static graph with two dtypes; an empty gradient in one of Horovod's groups;
# a second optimizer's layer that is unfrozen in the last step of a warm-up.
RARE = ((900523, "compress"), (900523, "overlap"), (900507, "horovod"), (415790, "sync"))
# Toggled halves, closures, and resumes with another loss scale or a new optimizer.
UNDER_THE_LAUNCHER = [(3029, "lossy"), (3220, "lossy"), (3196, "lossy"), (7018, "lossy")]
UNDER_THE_LAUNCHER += [
    (3340, "sync"),
    (3215, "sync"),
    (1225, "sync"),
    (11065, "sync"),
    (10336, "sync"),
]
# A resume with a rank's own buffers and no_sync(), and one right after a spike; averaged weights
# before a new optimizer under fully_shard(); a compiled step with overlap().
UNDER_THE_LAUNCHER += [(61006, "sync"), (104354, "lossy"), (105054, "lossy"), (107927, "lossy")]
UNDER_THE_LAUNCHER += [(308131, "lossy")]  # an evaluation calls other layers than the first step
_NAMES = [field.name for field in dataclasses.fields(Program)]
LATER_HABITS = _NAMES[_NAMES.index("uneven") + 1 :]  # the seeds in this file are meant without them
NEWEST_HABITS = _NAMES[_NAMES.index("mesh") :]


# Programs on a slow link in which local accumulation, or a collective of Tersum's, shows.
UNDER_AUTO = [
    {"fsdp": 2, "between": "move", "accelerate": True, "no_sync": False},
    {"fsdp": 2, "between": "read", "accelerate": True, "no_sync": False},
    {"fsdp": 1, "between": "move_and_zero", "accelerate": True, "no_sync": False},
    {"fsdp": 2, "lone": "with_grad"},
    # It never reshards, so at this learning rate delta pays only with several ranks in a host.
    {"fsdp": 2, "lone": "backward", "uneven_passes": True, "hosts": "aabb", "ranks": 4},
    {"fsdp": 2, "lone": "with_grad", "lone_replica": True},
    {"fsdp": 1, "reshard": False, "lone": "with_grad"},
    {"lone": "backward", "hook": "own", "hook_at": 2},
    {"hook": "pytorch", "hook_form": "wrapped", "compiled_model": "outside", "iterators": True},
    {"fsdp": 2, "mixed": "param_dtype", "lookahead": True, "second_group": True},
    {"fsdp": 1, "first": "generates", "head_first": True, "collections": "never_and_always"},
    {"fsdp": 2, "dropped": "scored", "extra_work": "probe", "uneven_hosts": "aaba"},
    {"dropped": "reshaped", "wrapped_again": True, "reloaded": "broadcast"},
]
SLOW_HABITS = ["compiled", "compiled_model"]


def _run(programs, device):
    """Returns the outcomes, which must pass."""
    outcomes, failures = [], []
    for outcome in runner.run(programs, device, limit=60):
        outcomes.append(outcome)
        if outcome.is_failure:
            failures.append(runner.describe(outcome, device))
        if len(failures) == 5:
            break
    report = "\n".join([*failures, runner.summary(outcomes)])
    print(report)
    assert runner.has_passed(outcomes), report
    return outcomes


def test_generated_programs_give_what_pytorch_gives(device):
    _run(runner.choose(SEEDS_IN_CI, 0, CALLED_ENTRIES, rotate=True, device=device), device)


@pytest.mark.long
def test_programs_that_once_failed_give_what_pytorch_gives(device):
    programs = []
    for seed, entry in UNDER_THE_LAUNCHER:
        programs += runner.choose(1, seed, [entry], device=device, without=NEWEST_HABITS)
    # close() under join()
    programs += runner.choose(1, 10846, ["compress"], device=device, without=NEWEST_HABITS)
    for seed, mesh in enumerate(["tensor", "by_hand"]):
        given = {"lean": True, "sharded": True, "mesh": mesh, "teacher": "no_grad"}
        programs += runner.choose(1, seed, ["lossy"], device=device, given=given)
    # One resumes and then wraps its model anew. The other rolls a wrapped optimizer back.
    for seed in 600656, 600999:
        programs += runner.choose(1, seed, ["lossy"], False, device, ["compiled"], {"lean": True})
    for seed, entry in RARE:
        programs += runner.choose(1, seed, [entry], device=device, without=LATER_HABITS)
    _run(programs, device)


@pytest.mark.long
def test_further_programs_give_what_pytorch_gives(device):
    programs = runner.choose(FURTHER_SEEDS, SEEDS_IN_CI, CALLED_ENTRIES, rotate=True, device=device)
    _run(programs, device)


@pytest.mark.long
def test_the_variable_alone_breaks_no_generated_program(device):
    programs = runner.choose(AUTO_PROGRAMS, 0, ["auto"], device=device, without=SLOW_HABITS)
    chosen = [compose(0, "auto", device, _NAMES, {"hosts": "abab", **one}) for one in UNDER_AUTO]
    outcomes = _run(programs + chosen, device)
    taken, left_alone = runner.takeovers([one for one in outcomes if one.program in programs])
    assert min(taken, left_alone) >= AUTO_PROGRAMS // 5
    for outcome in [one for one in outcomes if one.program in chosen]:
        assert (outcome.verdict, outcome.is_taken) == ("equal", outcome.program.sharded), outcome


class CollectsOnOneRank(entries.Sync):
    def attach(self, training):
        if self.rank == 0:
            gc.collect()
        super().attach(training)


def test_a_new_sync_does_not_depend_on_when_the_old_optimizer_is_collected():
    programs = runner.choose(1, 177832, ["sync"], without=LATER_HABITS)
    assert programs[0].change == "new_optimizer"
    (outcome,) = runner.run(programs, limit=60, products={"sync": CollectsOnOneRank})
    assert outcome.verdict == "equal", outcome.log
