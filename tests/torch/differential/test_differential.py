"""The quick run: the same programs in each run, so that a failure is the change's."""

import gc

from . import entries, runner

PROGRAMS = 175
# Rare combinations: a static graph with two dtypes; an empty gradient in one of Horovod's groups;
# a second optimizer's layer that is unfrozen in the last step of a warm-up.
RARE = ((900523, "compress"), (900523, "overlap"), (900507, "horovod"), (415790, "sync"))


def test_generated_programs_give_what_pytorch_gives(device):
    programs = runner.choose(PROGRAMS, seed=0, rotate=True, device=device)
    for seed, entry in RARE:
        programs += runner.choose(1, seed, [entry], device=device)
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
    programs = runner.choose(1, 177832, ["sync"])
    assert programs[0].change == "new_optimizer"
    (outcome,) = runner.run(programs, limit=60, products={"sync": CollectsOnOneRank})
    assert outcome.verdict == "equal", outcome.log
