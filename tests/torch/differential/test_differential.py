"""The quick run: the same programs in each run, so that a failure is the change's."""

import dataclasses
import gc

from . import entries, runner
from .program import Program

PROGRAMS = 198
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


def test_generated_programs_give_what_pytorch_gives(device):
    programs = runner.choose(PROGRAMS, seed=0, rotate=True, device=device)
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
    outcomes, failures = [], []
    for outcome in runner.run(programs, device, limit=60):
        outcomes.append(outcome)
        if outcome.verdict in runner.FAILURES:
            failures.append(runner.describe(outcome, device))
        if len(failures) == 5:
            break
    report = "\n".join([*failures, runner.summary(outcomes)])
    print(report)
    assert runner.has_passed(outcomes), report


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
