"""The times and the memory that TERSUM_AUTO expects of each choice, and the reasons it gives."""

import math
import types

import pytest
import torch
from tersum.torch._budget import USUAL, Budget
from tersum.torch._launcher import auto, choices, memory
from tersum.torch._launcher.choices import ONLY_WEIGHTS, PLAIN, Choices, Facts
from tersum.torch._launcher.sizes import GradientSizes, WeightSizes
from tersum.torch._trial import CHANGED, GATHER, REDUCE, UNCHANGED, Result

LEAN, EF, M = "preset:lean", "topk:ratio=0.1+ef", 1 << 20
OPEN, DENSE_DELTA = Choices(), Choices("none", "delta", "none")
ONLY_LEAN, LEAN_DELTA = Choices(LEAN, "none", "none"), Choices(LEAN, "delta", "none")
LEAN_LOCAL, ALL = Choices(LEAN, "none", "local"), Choices(LEAN, "delta", "local")
ONLY_EF = Choices(EF, "none", "none")

# A step has 3 passes. Each reduces 2 GB of gradients, and gathers 3 GB of weights twice.
TIMES = {"none": 4, LEAN: 1, EF: 1, "bf16": 1, REDUCE: 5, GATHER: 2, CHANGED: 1, UNCHANGED: 0.1}
TIMED = Facts(
    hosts=4,
    ranks=8,
    gradients=GradientSizes(10**9, 2 * 10**9, True, True, small_elements=10**8, tensors=50),
    weights=WeightSizes(3 * 10**9, 10**9, 2, 2, [], False),
    passes=3,
    ranks_on_host=2,
    seconds={way: nanoseconds / 1e9 for way, nanoseconds in TIMES.items()},
)
SMALL = Facts(
    hosts=2,
    ranks=4,
    gradients=GradientSizes(10 * M, 20 * M, True, True, held=30 * M, held_locally=50 * M),
    weights=WeightSizes(24 * M, 24 * M, 2, 2, [], False),
    passes=3,
    ranks_on_host=2,
    is_deepspeed=False,
    fewest_ranks_on_host=2,
)


def gradients(facts, **fields):
    return facts._replace(gradients=facts.gradients._replace(**fields))


def weights(facts, **fields):
    return facts._replace(weights=facts.weights._replace(**fields))


LARGE = gradients(SMALL, elements=1000 * M, size=2000 * M, held=900 * M)
REPLICATED = TIMED._replace(weights=None)


@pytest.mark.parametrize(
    ("facts", "chosen", "seconds"),
    [
        (TIMED, Choices("backend", "none", "none"), 3 * 2 * 5 + 18 * 2),
        (TIMED, ONLY_WEIGHTS, 30 + 1 + 17 * 0.1),
        (weights(TIMED, gathers=0), ONLY_WEIGHTS, 30 + 1),  # as under ZeRO 2
        (gradients(TIMED, size=0), LEAN_DELTA, 2.7),
        (gradients(REPLICATED, hook_factor=0.5), ONLY_WEIGHTS, 15),
        (REPLICATED._replace(shards=5), ONLY_WEIGHTS, 6),
        (REPLICATED, PLAIN, 3 * 2 * 4 + 0.015),
        (REPLICATED, ONLY_LEAN, 3 * 2 * (0.1 * 4 + 0.9) + 0.015),
        (REPLICATED, LEAN_LOCAL, 2.6 + 0.015 + 2 * 3 / 12 / 2),
        (gradients(REPLICATED, on_gpus=False), LEAN_LOCAL, 2.6 + 0.015),
        (gradients(REPLICATED, owners_in_flight=0.5), PLAIN, 24 * 2 + 0.015),
        (gradients(REPLICATED, owners_in_flight=0.1), PLAIN, 24 * 4 + 0.015),
        (gradients(REPLICATED, owners_in_flight=0.5), Choices("bf16", "", "none"), 7.8 * 2 + 0.015),
        (gradients(REPLICATED, owners_in_flight=0.5), ONLY_EF, 7.8 * 2 + 0.015),
        (gradients(REPLICATED, owners_in_flight=0.5), ONLY_LEAN, 7.8 * 1.25 * 4 / 3 + 0.015),
        (gradients(REPLICATED, owners_in_flight=0.8), ONLY_LEAN, 7.8 / 0.8 + 0.015),
    ],
)
def test_a_step_takes_the_time_of_its_bytes(facts, chosen, seconds):
    assert choices.step_seconds(facts, chosen) == pytest.approx(seconds)


@pytest.mark.parametrize(
    ("facts", "spec", "fixed", "expected"),
    [
        (REPLICATED, LEAN, OPEN, [PLAIN, ONLY_LEAN]),
        (REPLICATED._replace(hosts=1), LEAN, OPEN, [PLAIN, ONLY_LEAN]),
        (REPLICATED._replace(hosts=1, ranks=1), LEAN, OPEN, [PLAIN]),
        (gradients(REPLICATED._replace(hosts=1), on_gpus=False), LEAN, OPEN, [PLAIN]),
        (TIMED._replace(passes=1), "none", OPEN, [PLAIN, ONLY_WEIGHTS, DENSE_DELTA]),
        (TIMED._replace(passes=1), LEAN, Choices(weights="none"), [PLAIN, ONLY_LEAN]),
        (gradients(TIMED._replace(passes=1), size=0), "none", OPEN, [PLAIN, DENSE_DELTA]),
        (TIMED._replace(passes=2), EF, Choices(LEAN), [ONLY_LEAN, LEAN_LOCAL, LEAN_DELTA, ALL]),
        (TIMED._replace(is_deepspeed=False), EF, Choices(LEAN), [ONLY_LEAN, LEAN_DELTA]),
        (gradients(TIMED, forbids_local=True), EF, Choices(LEAN), [ONLY_LEAN, LEAN_DELTA]),
    ],
)
def test_only_what_can_pay_and_is_not_fixed_is_offered(facts, spec, fixed, expected):
    assert choices.offers(facts, spec, fixed) == expected


@pytest.mark.parametrize(
    ("dense", "lean", "delta", "expected"),
    [
        (1, 1, 0.81, DENSE_DELTA),
        (1, 1, 0.83, PLAIN),
        (1.24, 2, 0, DENSE_DELTA),
        (1.26, 2, 0, ONLY_WEIGHTS),
        (1, 0.83, 0, LEAN_DELTA),
        (1, 0.85, 0, DENSE_DELTA),
        (1, 0.1, 0.94, LEAN_DELTA),
        (1, 0.1, 0.96, ONLY_LEAN),
    ],
)
def test_a_takeover_must_gain_a_tenth_a_loss_a_quarter_and_delta_5_percent(
    dense, lean, delta, expected
):
    """The backend needs a second for the gradients, and another for the weights."""
    seconds = {REDUCE: 1, GATHER: 1, UNCHANGED: 0, "none": dense, LEAN: lean, CHANGED: delta}
    sizes = GradientSizes(1, 1, True, False), WeightSizes(1, 1, 2, 0, [], False)
    facts = Facts(2, 2, *sizes, 1, 1, seconds=seconds)
    assert choices.best_of(facts, choices.offers(facts, LEAN, OPEN)) == expected


def test_a_choice_is_tried_if_the_trial_has_all_its_times():
    some = TIMED._replace(seconds={"none": 1, REDUCE: 1})
    tried = [choices.is_tried(some, one) for one in (PLAIN, ONLY_LEAN, DENSE_DELTA)]
    assert tried == [True, False, False]
    assert choices.is_tried(TIMED, ONLY_WEIGHTS)
    assert choices.is_tried(gradients(some, size=0), ONLY_LEAN)
    assert not choices.is_tried(gradients(some, size=0)._replace(seconds={}), PLAIN)


def test_local_accumulation_is_advised_only_where_it_saves_time():
    advice = choices.advice_on_accumulation(TIMED, PLAIN)
    assert "once in a step instead of 3 times, and save about 16 s." in advice
    fast = TIMED._replace(seconds={**TIMED.seconds, "none": 1e-11})
    for facts in REPLICATED, weights(TIMED, has_replicas=True), TIMED._replace(passes=1), fast:
        assert choices.advice_on_accumulation(facts, PLAIN) == ""


def test_the_variables_are_quoted_for_a_shell():
    assert Choices("a b", "delta", "none").as_variables(False) == "TERSUM_COMPRESSOR='a b'"


# The terms are held gradients, the pool's rounding, elements in flight, the outbox, and the rest.
@pytest.mark.parametrize(
    ("facts", "chosen", "mebibytes"),
    [
        (SMALL, PLAIN, 0),
        (gradients(SMALL, on_gpus=False), ALL, 0),
        (SMALL, ONLY_LEAN, 30 + 8 + 70 + 96),
        (SMALL._replace(ranks_on_host=1), LEAN_DELTA, 30 + 8 + 70),
        (SMALL, ONLY_EF, 204 + 16 * 10),
        (SMALL, Choices(f"{EF}+momentum=0.9", "none", "none"), 204 + 32 * 10),
        (SMALL, LEAN_DELTA, 204 + 8.6 * 16),
        (SMALL, Choices(LEAN, "delta:share=gpu", "none"), 204 + 8.6 * 16 + 24 / 2),
        (SMALL, LEAN_LOCAL, 50 + 20 + 8 + 70 + 96),
        (SMALL, Choices(LEAN, "none", "local:share=gpu"), 244 + 20 / 2),
        (SMALL, ONLY_WEIGHTS, 24 + 8 + 8.6 * 16),
        (SMALL._replace(hosts=32, ranks=65), ONLY_WEIGHTS, 24 + 8 + 8.6 * 33),
        (weights(SMALL, size=999 * M), ONLY_WEIGHTS, 200 + 16 + 8 + 8.6 * 16),
        (weights(SMALL._replace(is_deepspeed=True), size=999 * M), ONLY_WEIGHTS, 64 + 8 + 8.6 * 16),
        (SMALL._replace(hosts=1), LEAN_DELTA, 30 + 8 + 70),
        (gradients(SMALL._replace(hosts=1), is_all_reduced=True), ONLY_LEAN, 108 + 384),
        (gradients(SMALL._replace(hosts=1, ranks_on_host=8), is_scattered=False), ONLY_LEAN, 620),
        (LARGE, ONLY_LEAN, 256 + 8 + 7 * 40 + 96),
        (LARGE, LEAN_LOCAL, 50 + 32 + 8 + 280 + 96),
        (LARGE._replace(hosts=10), ONLY_LEAN, 640 + 2 * 1.2 * 8),
        (gradients(LARGE, without_window=100 * M), ONLY_LEAN, 640 + 100),
        (gradients(LARGE, slice_bytes=4 * M, credit_bytes=8 * M), ONLY_LEAN, 256 + 8 + 42 + 12),
        (gradients(SMALL, credit_bytes=512 * M), ONLY_LEAN, 108 + 384),
        (gradients(SMALL, held=400 * M), ONLY_EF, 400 + 174 + 160),  # No window limits it.
    ],
)
def test_a_gpu_holds_the_buffers_residuals_and_shares(facts, chosen, mebibytes):
    assert memory.gpu_bytes(facts, chosen) / M == pytest.approx(mebibytes)


HALF = Budget(128 * M, 100 * M, 8 * M, 32 * M)


@pytest.mark.parametrize(
    ("facts", "chosen", "room", "expected"),
    [
        (LARGE, ONLY_LEAN, 640, USUAL),
        (LARGE, ONLY_LEAN, 639, HALF),
        (LARGE, ONLY_LEAN, 0, Budget(4 * M, 200 * M / 64, M // 4, M)),
        (gradients(LARGE, slice_bytes=16 * M), ONLY_LEAN, 639, HALF._replace(slice_bytes=0)),
        (gradients(LARGE, credit_bytes=64 * M), ONLY_LEAN, 639, HALF._replace(credit_bytes=0)),
        (SMALL, ONLY_EF, 364, USUAL),
        (SMALL, ONLY_EF, 363, HALF),
        (gradients(LARGE, held=30 * M), ONLY_EF, 1000, HALF),  # Buffers keep a quarter.
        (gradients(LARGE, without_window=400 * M), ONLY_LEAN, math.inf, HALF),  # over a gigabyte
        (LARGE._replace(hosts=1), ONLY_LEAN, math.inf, USUAL),
    ],
)
def test_the_budget_is_halved_until_it_fits(facts, chosen, room, expected):
    assert memory.budget_for(facts._replace(gpu_room=room * M), chosen) == expected


def test_a_share_moves_to_the_gpu_if_it_fits_and_is_not_fixed():
    """Buffers take 381.6 MiB. On the GPU, the shares take 12 and 10 more."""

    def moved(room, fixed=OPEN, facts=SMALL):
        return memory.with_shares_on_gpu(facts._replace(gpu_room=room * M), ALL, fixed)[1:]

    assert moved(404) == ("delta:share=gpu", "local:share=gpu")
    assert moved(403) == ("delta:share=gpu", "local")
    assert moved(393) == moved(404, Choices(weights="delta")) == ("delta", "local:share=gpu")
    assert moved(391) == moved(404, facts=gradients(SMALL, on_gpus=False)) == ("delta", "local")


def test_an_untrained_model_gets_a_quarter_of_the_room_but_at_least_what_it_needs():
    least = 200 / 64 * 9 / 8 + 8 + 8.6 * 2
    for room, expected in (400, 100), (40, least), (20, 20):
        found = memory.room_before_training(SMALL._replace(gpu_room=room * M))
        assert found / M == pytest.approx(expected)


def test_a_gpu_gives_under_5_percent_and_at_most_four_fifths_of_what_is_free(monkeypatch):
    monkeypatch.setattr(torch.cuda, "memory_reserved", lambda _: 700)
    monkeypatch.setattr(torch.cuda, "memory_allocated", lambda _: 400)
    for free, room in (50_000, 4800), (200, 400):
        monkeypatch.setattr(torch.cuda, "mem_get_info", lambda _, free=free: (free, 100_000))
        assert memory.gpu_room(torch.device("cuda", 0)) == pytest.approx(room)


def test_a_host_must_have_room_for_both_shares_unless_the_user_has_set_them():
    def shortage(room, least=ONLY_LEAN):
        return memory.shortage(TIMED._replace(host_room=room), ALL, least)

    need = "TERSUM_TORCH_WEIGHTS=delta TERSUM_TORCH_ACCUMULATION=local would need 6.0 GB on a host"
    assert shortage(6e9) == shortage(0, ALL) == ""
    assert shortage(5e8) == f"{need}, which has 500.0 MB for it"
    assert shortage(7e8).endswith(
        "With TERSUM_DELTA_BYTES=700000000 it serves the modules that fit"
    )


def test_a_pinned_share_gets_advice_unless_the_user_has_pinned_it():
    facts = TIMED._replace(fewest_ranks_on_host=2)
    words = (
        "would spare each step about {} of copies over PCIe, if each GPU has 1.5 GB more to spare"
    )
    expected = [
        f"TERSUM_TORCH_WEIGHTS=delta:share=gpu {words.format('360 ms')}",
        f"TERSUM_TORCH_ACCUMULATION=local:share=gpu {words.format('250 ms')}",
    ]
    assert memory.advice(facts, ALL, OPEN) == expected
    assert memory.advice(facts, ALL, Choices(weights="delta")) == expected[1:]
    assert memory.advice(facts, ONLY_WEIGHTS, OPEN) == []
    assert memory.advice(gradients(facts, on_gpus=False), ALL, OPEN) == []


def decision(spec, fixed=OPEN):
    """Returns a Decision without ranks, which is enough to word its result."""
    made = object.__new__(auto.Decision)
    made._spec, made._fixed = spec, fixed
    return made


def test_a_model_that_is_left_alone_hears_why_and_what_overrules_that():
    def reason(facts, *settings, result=None):
        survey = types.SimpleNamespace(facts=facts, result=result, link_rate=125e6)
        return decision(*settings)._reason(facts, survey).splitlines()

    add = f"add TERSUM_COMPRESSOR={LEAN} to compress it all the same"
    assert reason(REPLICATED._replace(hosts=1), LEAN) == ["its ranks share one host", add]
    assert reason(REPLICATED, LEAN, PLAIN) == ["its variables say so"]
    assert reason(REPLICATED, "none") == [
        "it has no weights sharded across hosts, and only a compressor would save time",
        "TERSUM_AUTO=none chooses nothing lossy",
    ]
    result = Result({}, {}, {}, {}, 125e6, "NCCL", ("ib0",), 0)
    assert reason(TIMED, LEAN, result=result) == [  # It names the fastest: 5.6 s against 66.
        "there is no clear gain",
        "in the trial, Tersum (ib0, 1 Gbit/s) took 8 % of NCCL's time",
        add,
    ]
    # The smallest budget needs 30 + 8 + 4.375 + 1.5 MiB, and the residuals 160.
    shortage, override = reason(SMALL._replace(weights=None, gpu_room=1e6), EF)
    assert shortage.startswith(f"TERSUM_COMPRESSOR={EF} would need 213.8 MB of a GPU, and only 1.0")
    assert override == f"if each GPU has 213.8 MB to spare, add TERSUM_COMPRESSOR={EF}"


def test_the_notes_name_what_the_user_has_fixed_and_what_is_not_used():
    on_cpus = gradients(TIMED, on_gpus=False)
    fsdp = on_cpus._replace(is_deepspeed=False)
    assert decision(LEAN)._notes(on_cpus, LEAN_DELTA) == []
    assert decision("none")._notes(on_cpus, DENSE_DELTA) == []
    for chosen in DENSE_DELTA, ONLY_WEIGHTS:
        assert decision(LEAN)._notes(on_cpus, chosen) == [
            f"{LEAN} is not used: it would save less than a fifth of that time"
        ]
    (note,) = decision(LEAN)._notes(fsdp, LEAN_DELTA)
    assert note.startswith("TERSUM_TORCH_ACCUMULATION=local would send gradients once")
    assert decision(LEAN, DENSE_DELTA)._notes(fsdp, DENSE_DELTA) == [
        "TERSUM_AUTO has kept your TERSUM_COMPRESSOR, TERSUM_TORCH_WEIGHTS and "
        "TERSUM_TORCH_ACCUMULATION"
    ]
