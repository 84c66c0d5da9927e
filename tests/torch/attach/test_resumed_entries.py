"""A resumed run has the bits of one that was not interrupted, with compress() and the launcher."""

import copy
import pickle
import warnings

import pytest
import tersum.torch as tt
import torch
from rank_processes import run_ranks
from tersum.torch import _launcher
from torch import nn
from torch.nn.parallel import DistributedDataParallel

pytestmark = pytest.mark.long

TINY, STEPS = "preset:tiny", 7


class Run:
    """spec: for compress(); None under the launcher."""

    def __init__(self, rank, spec, passes=1, clips_from=STEPS, by_function=False):
        self.by_function = by_function
        self.rank, self.spec, self.passes, self.clips_from = rank, spec, passes, clips_from
        self.build()

    def build(self):
        torch.manual_seed(0)
        net = nn.Sequential(nn.Linear(64, 128), nn.Tanh(), nn.Linear(128, 64))
        self.model = DistributedDataParallel(net)
        self.optimizer = torch.optim.SGD(net.parameters(), 0.05, momentum=0.9)
        if self.spec:
            self.reducer = tt.compress(self.model, self.spec, optimizer=self.optimizer)

    def train(self, steps):
        for step in steps:
            self.optimizer.zero_grad()
            for part in range(self.passes):
                generator = torch.Generator().manual_seed(100 * step + 10 * part + self.rank)
                x = torch.randn(16, 64, generator=generator)
                (self.model(x) - x.sin()).square().sum().backward()
            torch._foreach_mul_([one.grad for one in self.model.parameters()], 1e-3)
            if step >= self.clips_from:
                assert nn.utils.clip_grad_norm_(self.model.parameters(), 0.03) > 0.03
            self.optimizer.step()
        return torch.cat([one.detach().flatten() for one in self.model.parameters()])

    def save(self):
        own = None
        if self.spec:
            own = tt.state_dict(self.model) if self.by_function else self.reducer.state_dict()
        return pickle.dumps((self.model.state_dict(), self.optimizer.state_dict(), own))

    def load(self, saved):
        weights, state, own = pickle.loads(saved)
        self.model.load_state_dict(weights)
        self.optimizer.load_state_dict(state)
        if own:
            tt.load_state_dict(self.model, own)


def resumed(rank, spec, habits, places):
    """In a new job; and in the same one, which has trained on."""
    right = Run(rank, spec, **habits).train(range(STEPS))
    for place in places:
        run = Run(rank, spec, **habits)
        run.train(range(place))
        saved = run.save()
        if place and not run.by_function:
            run.train(range(place, STEPS))
            run.load(saved)
            assert torch.equal(run.train(range(place, STEPS)), right), f"back to step {place}"
        run.build()
        run.load(saved)
        assert torch.equal(run.train(range(place, STEPS)), right), f"resumed at step {place}"
    return right


def _rank(rank, function, spec, arguments):
    warnings.filterwarnings("ignore", ".*no_sync")
    if spec is None:
        _launcher.install()
    return function(rank.rank, spec, *arguments)


def both(function, *arguments):
    """The results with compress(), and under the launcher."""
    options = {"backend": "gloo", "group_timeout": 40}
    return [
        run_ranks(_rank, function, spec, arguments, environment=variables, **options)
        for spec, variables in [(TINY, {}), (None, {"TERSUM_COMPRESSOR": TINY})]
    ]


@pytest.mark.ci(only=["habits1-places1"])
@pytest.mark.parametrize(
    ("habits", "places"),
    [
        ({"passes": 2}, (0, 1, 3)),  # after step 0 accumulation is seen, but not yet acted on
        ({"passes": 3}, (1,)),
        ({"clips_from": 1}, (0, 1, 2)),
        ({"clips_from": 4}, (1, 3, 4, 5)),
        ({"clips_from": 0, "by_function": True}, (0, 2)),
        ({"clips_from": 4, "by_function": True}, (1,)),
    ],
)
def test_a_resume_changes_no_bit(habits, places):
    torch.testing.assert_close(*both(resumed, habits, places), rtol=0, atol=0)


def after_a_range_test(rank, spec):
    right = Run(rank, spec, passes=2).train(range(STEPS))
    run = Run(rank, spec, passes=2)
    first = copy.deepcopy((run.model.state_dict(), run.optimizer.state_dict()))
    run.train(range(20, 23))
    run.model.load_state_dict(first[0])
    run.optimizer.load_state_dict(first[1])
    assert torch.equal(run.train(range(STEPS)), right)
    return right


def test_a_range_test_that_accumulates_leaves_no_trace():
    torch.testing.assert_close(*both(after_a_range_test), rtol=0, atol=0)


def with_a_mended_loop(rank, spec):
    run = Run(rank, spec, passes=2)
    run.train(range(3))
    saved, run = run.save(), Run(rank, spec)
    with pytest.warns(UserWarning, match="checkpoint comes from a run that accumulated"):  # noqa: PT031
        run.load(saved)
        run.train([3])


def test_a_resume_says_that_the_momentum_stays_with_the_optimizer():
    both(with_a_mended_loop)


def saved_while_frozen(rank, spec):
    """A GAN freezes one network while it trains the other, and may save at that moment."""
    right = Run(rank, spec).train(range(STEPS))
    run = Run(rank, spec)
    run.train(range(3))
    run.model.requires_grad_(False)
    saved = run.save()
    run.build()
    run.load(saved)
    return torch.equal(run.train(range(3, STEPS)), right)


def test_a_model_that_is_frozen_when_it_is_saved_keeps_its_residuals():
    assert both(saved_while_frozen) == [[True, True], [True, True]]
