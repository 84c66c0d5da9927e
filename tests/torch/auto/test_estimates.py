"""The times and the memory that TERSUM_AUTO estimates for each choice, and the reasons it gives."""

import math
import types

import pytest
import torch
from tersum._exchange.sizes import Load, sizes_of
from tersum._units import amount
from tersum.torch._attach.estimates import choices, memory
from tersum.torch._attach.estimates.choices import ONLY_WEIGHTS, PLAIN, Choices, Facts
from tersum.torch._attach.estimates.plans import Findings
from tersum.torch._attach.lines import reasons
from tersum.torch._attach.sizes import GradientSizes, Part, WeightSizes
from tersum.torch._budget import USUAL, Budget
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
    owns_step=False,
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
        (gradients(REPLICATED, trained_fraction=0.25), PLAIN, 3 * 2 + 0.015),
        (weights(TIMED, gathers=0), ONLY_WEIGHTS, 30 + 1),  # as under ZeRO 2
        (gradients(TIMED, size=0), LEAN_DELTA, 2.7),
        (gradients(REPLICATED, hook_factor=0.5), ONLY_WEIGHTS, 15),
        (REPLICATED._replace(shards=5), ONLY_WEIGHTS, 6),
        (REPLICATED, PLAIN, 3 * 2 * 4 + 0.015),
        (REPLICATED, ONLY_LEAN, 3 * 2 * (0.1 * 4 + 0.9) + 0.015),
        (weights(TIMED, gathers=0, trained=0), LEAN_LOCAL, 2.6 + 0.015 + 2 * 3 / 12 / 2),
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
        (TIMED._replace(owns_step=False), EF, Choices(LEAN), [ONLY_LEAN, LEAN_DELTA]),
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
        (1, 0.1, 1.05, LEAN_DELTA),
        (1, 0.1, 1.06, ONLY_LEAN),
    ],
)
def test_a_takeover_must_gain_a_tenth_a_loss_a_quarter_and_a_doubt_favours_delta(
    dense, lean, delta, expected
):
    """The backend needs a second for the gradients, and another for the weights."""
    seconds = {REDUCE: 1, GATHER: 1, UNCHANGED: 0, "none": dense, LEAN: lean, CHANGED: delta}
    sizes = GradientSizes(1, 1, True, False), WeightSizes(1, 1, 2, 0, [], False)
    facts = Facts(2, 2, *sizes, 1, 1, seconds=seconds)
    assert choices.best_of(facts, choices.offers(facts, LEAN, OPEN)) == expected


@pytest.mark.parametrize(
    ("bits", "fields", "is_offered"),
    [
        (8, {}, True),
        (15.9, {}, False),
        (8, {"hook_factor": 0.5}, False),  # The program's own hook sends as little.
        (4, {"small_elements": 10**9}, False),
    ],
)
def test_a_compressor_that_saves_no_bytes_is_never_chosen(bits, fields, is_offered):
    facts = gradients(REPLICATED, **fields)._replace(bits={"none": 16, "bf16": bits})
    assert len(choices.offers(facts, "bf16", OPEN)) == 1 + is_offered
    if not is_offered:
        reason = reasons.of_refusal(facts, Findings(facts, True, 2), "bf16", OPEN)
        assert reason.splitlines()[0] == "bf16 would save no bytes of its gradients"


def test_a_choice_is_tried_if_the_trial_has_all_its_times():
    some = TIMED._replace(seconds={"none": 1, REDUCE: 1})
    tried = [choices.is_tried(some, one) for one in (PLAIN, ONLY_LEAN, DENSE_DELTA)]
    assert tried == [True, False, False]
    assert choices.is_tried(TIMED, ONLY_WEIGHTS)
    assert choices.is_tried(gradients(some, size=0), ONLY_LEAN)
    assert not choices.is_tried(gradients(some, size=0)._replace(seconds={}), PLAIN)


def test_local_accumulation_is_advised_only_where_it_saves_time():
    advice = choices.advice_on_accumulation(TIMED, PLAIN)
    assert "once per step instead of 3 times. Set it only" in advice
    fast = TIMED._replace(seconds={**TIMED.seconds, "none": 1e-11})
    for facts in REPLICATED, weights(TIMED, has_replicas=True), TIMED._replace(passes=1), fast:
        assert choices.advice_on_accumulation(facts, PLAIN) == ""


def test_the_variables_are_quoted_for_a_shell():
    assert Choices("a b", "delta", "none").as_variables(False) == "TERSUM_COMPRESSOR='a b'"


def of_library(facts, chosen):
    return memory._library_bytes(facts, chosen, USUAL) / M


# The terms are what Python holds on the way, and then residuals or shares.
@pytest.mark.parametrize(
    ("facts", "chosen", "mebibytes"),
    [
        (SMALL, ONLY_LEAN, 30),
        (SMALL, ONLY_EF, 30 + 16 * 10),
        (SMALL, Choices(f"{EF}+momentum=0.9", "none", "none"), 30 + 32 * 10),
        (SMALL, LEAN_DELTA, 30),
        (SMALL, Choices(LEAN, "delta:share=gpu", "none"), 30 + 24 / 2),
        (SMALL, LEAN_LOCAL, 50 + 20),
        (SMALL, Choices(LEAN, "none", "local:share=gpu"), 70 + 20 / 2),
        (SMALL, ONLY_WEIGHTS, 24),
        (weights(SMALL, size=999 * M), ONLY_WEIGHTS, 200),
        (weights(SMALL._replace(owns_step=True), size=999 * M), ONLY_WEIGHTS, 64),
        (LARGE, ONLY_LEAN, 256),
        (LARGE, LEAN_LOCAL, 50 + 32),
        (gradients(LARGE, without_window=100 * M), ONLY_LEAN, 256 + 100),
        (gradients(SMALL, held=400 * M), ONLY_EF, 400 + 160),  # No window limits it.
    ],
)
def test_a_gpu_holds_the_buffers_residuals_and_shares(facts, chosen, mebibytes):
    assert memory.gpu_bytes(facts, chosen) / M - of_library(facts, chosen) == mebibytes


def test_the_plain_job_and_cpus_take_nothing_of_a_gpu():
    assert memory.gpu_bytes(SMALL, PLAIN) == 0
    assert memory.gpu_bytes(gradients(SMALL, on_gpus=False), ALL) == 0


def test_each_group_has_its_own_buffers_and_its_own_share():
    """Experts lie in groups with one rank on each host, and all else in a group of all ranks."""
    parts = [Part(4, 100 * M, 0, 50 * M), Part(2, 900 * M, 30 * M, 450 * M)]
    facts = weights(gradients(LARGE, parts=parts, credit_bytes=8 * M), parts=parts)
    expected = 0
    for on_hosts, size, exchanges in ((2, 2), 100 * M, 1), ((1, 1), 900 * M, 30):
        load = Load(on_hosts, 0, 8 * M, LEAN, size // 2, size, exchanges, True, False, size)
        expected += sizes_of(load).exchange_bytes + sizes_of(load).delta_bytes
    assert of_library(facts, LEAN_DELTA) == expected / M
    assert memory.share_bytes(facts, "delta") == (100 / 2 + 900) * M
    assert memory.host_bytes(facts, LEAN_DELTA) == (100 + 2 * 900) * M
    assert memory.share_bytes(facts, "local") == (100 / 2 + 900) * M


def test_rules_for_other_compressors_get_room():
    assert of_library(gradients(LARGE, has_rules=True), ONLY_LEAN) > of_library(LARGE, ONLY_LEAN)


HALF = Budget(128 * M, 100 * M, 8 * M, 32 * M)


@pytest.mark.parametrize(
    ("facts", "chosen", "spare", "expected"),
    [
        (LARGE, ONLY_LEAN, 0, USUAL),
        (LARGE, ONLY_LEAN, -1, HALF),
        (LARGE, ONLY_LEAN, -math.inf, Budget(4 * M, 200 * M / 64, M // 4, M)),
        (gradients(LARGE, slice_bytes=16 * M), ONLY_LEAN, -1, HALF._replace(slice_bytes=0)),
        (gradients(LARGE, credit_bytes=64 * M), ONLY_LEAN, -1, HALF._replace(credit_bytes=0)),
        (SMALL, ONLY_EF, 0, USUAL),
        (SMALL, ONLY_EF, -1, HALF),
        (gradients(LARGE, held=30 * M), ONLY_EF, -15_400, HALF),  # Buffers keep a quarter.
        (gradients(LARGE, without_window=500 * M), ONLY_LEAN, math.inf, HALF),  # over a gigabyte
        (LARGE._replace(hosts=1), ONLY_LEAN, math.inf, USUAL),
    ],
)
def test_the_budget_is_halved_until_it_fits(facts, chosen, spare, expected):
    """The GPU has so many MiB more than the usual budget needs."""
    room = max(0, memory.gpu_bytes(facts, chosen) + spare * M)
    assert memory.budget_for(facts._replace(gpu_room=room), chosen) == expected


def test_a_share_moves_to_the_gpu_if_it_fits_and_is_not_fixed():
    """On the GPU, the shares take 12 and 10 MiB beside the buffers."""

    def moved(spare, fixed=OPEN, facts=SMALL):
        room = memory.gpu_bytes(SMALL, ALL) + spare * M
        return memory.with_shares_on_gpu(facts._replace(gpu_room=room), ALL, fixed)[1:]

    assert moved(22) == ("delta:share=gpu", "local:share=gpu")
    assert moved(21) == ("delta:share=gpu", "local")
    assert moved(11) == moved(22, Choices(weights="delta")) == ("delta", "local:share=gpu")
    assert moved(9) == moved(22, facts=gradients(SMALL, on_gpus=False)) == ("delta", "local")


def test_an_untrained_model_gets_a_quarter_of_the_room_but_at_least_what_it_needs():
    least = 200 / 64 + sizes_of(Load((2, 2), M // 4, weight_bytes=1)).delta_bytes / M
    for room, expected in (400, 100), (2 * least, least), (least / 2, least / 2):
        found = memory.room_before_training(SMALL._replace(gpu_room=room * M))
        assert found / M == pytest.approx(expected)


@pytest.mark.parametrize(
    ("facts", "chosen", "spare", "mebibytes"),
    [
        (LARGE, LEAN_DELTA, 0, 256),
        (gradients(LARGE, without_window=100 * M), LEAN_DELTA, 0, 256),
        (LARGE, LEAN_DELTA, -1, 128),
        (gradients(LARGE, held=0, is_scattered=False), ONLY_LEAN, 999, 48),  # as under DDP
        (gradients(LARGE, held=0, is_scattered=False), ONLY_LEAN, 5, 5),
        (SMALL, ONLY_EF, 0, 48 / 9),  # Each byte of bf16 has eight of residuals.
    ],
)
def test_a_trial_gets_the_budget_and_the_memory_of_the_takeover(facts, chosen, spare, mebibytes):
    facts = facts._replace(gpu_room=memory.gpu_bytes(facts, chosen) + spare * M)
    budget, size = memory.for_trial(facts, chosen, chosen.weights)
    assert budget == memory.budget_for(facts, chosen) and size / M == pytest.approx(mebibytes)


def test_a_trial_leaves_room_for_the_buffers_of_uncompressed_gradients():
    facts = LARGE._replace(gpu_room=memory.gpu_bytes(LARGE, ONLY_LEAN))
    assert of_library(facts, PLAIN) > of_library(facts, ONLY_LEAN)
    assert memory.for_trial(facts, ONLY_LEAN, "none")[1] + of_library(facts, PLAIN) * M == (
        facts.gpu_room
    )


def test_a_gpu_gives_under_5_percent_and_at_most_four_fifths_of_what_is_free(monkeypatch):
    monkeypatch.setattr(torch.cuda, "memory_reserved", lambda _: 700)
    monkeypatch.setattr(torch.cuda, "memory_allocated", lambda _: 400)
    for free, room in (50_000, 4800), (200, 400):
        monkeypatch.setattr(torch.cuda, "mem_get_info", lambda _, free=free: (free, 100_000))
        assert memory.gpu_room(torch.device("cuda", 0)) == pytest.approx(room)


def test_a_host_must_have_room_for_both_shares_unless_the_user_has_set_them():
    def shortage(room, least=ONLY_LEAN):
        return memory.shortage(TIMED._replace(host_room=room), ALL, least)

    names = "TERSUM_TORCH_WEIGHTS=delta TERSUM_TORCH_ACCUMULATION=local"
    need = f"{names} would need 6.0 GB of memory per host"
    assert shortage(6e9) == shortage(0, ALL) == ""
    assert shortage(5e8) == f"{need}, but only 500.0 MB is available"
    assert shortage(5e9) == f"{need}, but only 5.0 GB is available"  # The one module does not fit.


LAYERED = weights(TIMED, parts=[Part(8, 3 * 10**9, 10**8)])


def test_a_part_of_the_copy_is_enough_and_the_rest_travels_whole():
    facts = LAYERED._replace(host_room=2.45e9)
    assert memory.shortage(facts, LEAN_DELTA, PLAIN) == ""
    assert choices.step_seconds(facts, ONLY_WEIGHTS) == pytest.approx(30 + 0.8 * 2.7 + 0.2 * 36)
    assert memory.budget_of_setup(facts, LEAN_DELTA, OPEN).copied == pytest.approx(2.45 / 3)
    assert memory.budget_of_setup(facts, LEAN_DELTA, Choices(weights="delta")).copied == 1
    with_sums = LAYERED._replace(host_room=4.5e9)
    assert memory.budget_of_setup(with_sums, ALL, OPEN).copied == 0.5
    assert memory.shortage(with_sums, ALL, Choices(LEAN, "delta", "none"))
    assert memory.shortage(LAYERED._replace(host_room=2e8), LEAN_DELTA, PLAIN)


def test_large_modules_get_their_copy_first_and_the_root_last():
    planned = {"root": 30, "a": 10, "b": 25, "c": 25, "d": 10}
    assert list(Budget(copied=0.65).fitting(planned)) == ["a", "b", "c"]
    assert Budget().fitting(planned) == planned


def test_a_gpu_that_shares_the_memory_of_its_host_gets_no_copy(monkeypatch):
    for flag in 0, 1:
        found = types.SimpleNamespace(is_integrated=flag)
        monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _, found=found: found)
        assert memory.is_integrated(torch.device("cuda", 0)) == flag
    facts = LAYERED._replace(host_room=0, is_integrated=True)
    assert memory.fitting(facts, LEAN, OPEN) == [PLAIN, ONLY_LEAN]
    assert reasons.notes(facts, ONLY_LEAN, LEAN, OPEN)[0].endswith("GPU shares that memory")


def test_a_pinned_share_gets_advice_unless_the_user_has_pinned_it():
    facts = TIMED._replace(fewest_ranks_on_host=2)
    words = "would avoid PCIe copies, and use 1.5 GB more per GPU"
    expected = [
        f"TERSUM_TORCH_WEIGHTS=delta:share=gpu {words}",
        f"TERSUM_TORCH_ACCUMULATION=local:share=gpu {words}",
    ]
    assert memory.advice(facts, ALL, OPEN) == expected
    assert memory.advice(facts, ALL, Choices(weights="delta")) == expected[1:]
    assert memory.advice(facts, ONLY_WEIGHTS, OPEN) == []
    assert memory.advice(gradients(facts, on_gpus=False), ALL, OPEN) == []


def test_a_model_that_is_left_alone_hears_why_and_what_overrules_that():
    def reason(facts, spec, fixed=OPEN, result=None):
        findings = Findings(facts, result, facts.hosts, 125e6)
        return reasons.of_refusal(facts, findings, spec, fixed).splitlines()

    add = f"add TERSUM_COMPRESSOR={LEAN} to compress the gradients anyway"
    assert reason(REPLICATED._replace(hosts=1), LEAN) == ["its ranks share one host", add]
    assert reason(REPLICATED, LEAN, PLAIN) == ["your TERSUM_* variables turn all compression off"]
    assert reason(REPLICATED, "none") == [
        "it has no weights sharded across hosts, and only a compressor would save time",
        "TERSUM_AUTO=none never chooses lossy compression",
    ]
    result = Result({}, {}, {}, {}, 125e6, "NCCL", ("ib0",), 0)
    assert reason(TIMED, LEAN, result=result) == [  # It names the fastest.
        "there is no clear speedup",
        "in the trial, Tersum (ib0, 1 Gbit/s) took 8 % of NCCL's time: "
        "5.6 s of communication per step, versus 66 s",
        f"add TERSUM_COMPRESSOR={LEAN} TERSUM_TORCH_WEIGHTS=delta:share=gpu "
        "TERSUM_TORCH_ACCUMULATION=local:share=gpu to use Tersum anyway",
    ]
    assert reason(TIMED._replace(passes=1), "none", result=result)[-1] == (
        "add TERSUM_TORCH_WEIGHTS=delta:share=gpu to use Tersum anyway"
    )
    tight = SMALL._replace(weights=None, gpu_room=1e6)
    (shortage, override), size = reason(tight, EF), amount(memory.gpu_bytes(tight, ONLY_EF))
    assert shortage.startswith(f"TERSUM_COMPRESSOR={EF} would need {size} per GPU, but only 1.0")
    assert override == f"if each GPU has {size} to spare, add TERSUM_COMPRESSOR={EF}"


SLOW_LEAN = TIMED._replace(seconds={**TIMED.seconds, LEAN: 9e-9})


@pytest.mark.parametrize(
    ("facts", "spec", "fixed", "count"),
    [
        (TIMED, LEAN, OPEN, 1),
        (SLOW_LEAN, LEAN, OPEN, 1),  # The fastest choice has no compressor.
        (SLOW_LEAN._replace(gpu_room=1e6), LEAN, OPEN, 1),
        (TIMED._replace(gpu_room=1e6), LEAN, OPEN, 1),
        (TIMED._replace(host_room=0), LEAN, OPEN, 1),
        (gradients(TIMED, hook_factor=0.1)._replace(bits={"none": 16, LEAN: 4}), LEAN, OPEN, 1),
        (gradients(TIMED, dtypes=["bfloat16", "float32"]), "bf16", OPEN, 1),
        (gradients(REPLICATED, dtypes=["bfloat16"]), "bf16", OPEN, 0),
        (gradients(REPLICATED, small_elements=10**9), LEAN, OPEN, 0),
        (TIMED, "none", OPEN, 0),
        (TIMED, LEAN, Choices("none"), 0),
    ],
)
def test_uncompressed_gradients_come_with_how_to_force_the_compressor(facts, spec, fixed, count):
    """The advice is left out only if it would change nothing, or if the user has decided."""
    if not count:
        facts = facts._replace(bits={"none": 16, spec: 16})
    result = Result({}, {}, {}, {}, 125e6, "NCCL", ("ib0",), 0)
    refusal = reasons.of_refusal(facts, Findings(facts, result, facts.hosts), spec, fixed)
    for lines in refusal.splitlines(), reasons.notes(facts, ONLY_WEIGHTS, spec, fixed):
        assert sum(f"add TERSUM_COMPRESSOR={spec}" in line for line in lines) == count


def test_the_notes_name_what_the_user_has_fixed_and_what_is_not_used():
    on_cpus = gradients(TIMED, on_gpus=False)
    fsdp = on_cpus._replace(owns_step=False)
    assert reasons.notes(on_cpus, LEAN_DELTA, LEAN, OPEN) == []
    assert reasons.notes(on_cpus, DENSE_DELTA, "none", OPEN) == []
    assert reasons.notes(on_cpus, ONLY_LEAN, LEAN, OPEN) == [
        "TERSUM_TORCH_WEIGHTS=delta is not used: in the trial it was slower than a full all-gather"
    ]
    for chosen in DENSE_DELTA, ONLY_WEIGHTS:
        assert reasons.notes(on_cpus, chosen, LEAN, OPEN) == [
            f"{LEAN} is not used: in the trial it saved less than 20 % of the communication time",
            f"add TERSUM_COMPRESSOR={LEAN} to compress the gradients anyway",
        ]
    (note,) = reasons.notes(fsdp, LEAN_DELTA, LEAN, OPEN)
    assert note.startswith("TERSUM_TORCH_ACCUMULATION=local would send gradients once")
    assert reasons.notes(fsdp, DENSE_DELTA, LEAN, DENSE_DELTA) == reasons.kept([]) == []
    assert reasons.kept(choices.VARIABLES) == [
        "TERSUM_AUTO has kept your TERSUM_COMPRESSOR, TERSUM_TORCH_WEIGHTS and "
        "TERSUM_TORCH_ACCUMULATION"
    ]
