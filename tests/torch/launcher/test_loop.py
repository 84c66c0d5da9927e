"""An unchanged training loop under the launcher."""

import functools

import pytest
import torch
from launching import count_summaries, launch, step_bytes
from places import PROGRAMS
from tersum.torch._launcher import backends

pytestmark = pytest.mark.long

LOOP = PROGRAMS / "loop.py"
SMALL, DILOCO = "preset:small", "diloco:steps=3"


@pytest.fixture
def loop(tmp_path, device):
    if device == "cpu":
        return functools.partial(launch, LOOP, tmp_path)

    def on_gpus(*words, plain=False, **more):
        if plain:  # Gloo does not take the simulated GPU, whose bits are the CPU's
            return launch(LOOP, tmp_path, *words, plain=True)
        words = "--device", device, "--backend", "nccl", *words
        return launch(LOOP, tmp_path, *words, device=device, torch_all_calls="1", **more)

    return on_gpus


@pytest.mark.everyday
@pytest.mark.long(on="gpus")
def test_without_loss_it_gives_the_bits_of_gloo(loop):
    gloo, dense = loop(plain=True), loop(compressor="none")
    assert dense.hashes == gloo.hashes
    assert dense.output.count("tersum: takes over DistributedDataParallel of SmallGpt") == 1
    assert count_summaries(dense.output) == 1


def test_the_programs_backend_stays_unless_all_calls_are_handed_over(tmp_path):
    kept = launch(LOOP, tmp_path, compressor=SMALL)
    handed = launch(LOOP, tmp_path, "--backend", "nccl", compressor=SMALL, torch_all_calls="1")
    assert (kept.first["backend"], handed.first["backend"]) == ("gloo", "tersum")
    assert kept.hashes == handed.hashes
    assert "no model uses it" not in kept.output
    assert "compression saves no time over shared memory" in kept.output


def test_all_calls_are_handed_over_from_each_backend_for_nccl_and_from_no_other():
    ours = ["nccl", "NCCL", "nccl2", "nccl-lazy", "nccl-legacy", "cpu:gloo,cuda:nccl2"]
    others = ["mpi", "ucc", "xccl2", "fake", "cpu:mpi,cuda:nccl2"]
    assert list(filter(backends._is_replaced, ours + others)) == ours


@pytest.mark.ci
def test_the_link_carries_a_sixth_and_the_summary_tells_it(tmp_path):
    def per_step(**how):
        runs = [launch(LOOP, tmp_path, "--steps", n, on_hosts=True, **how) for n in (2, 12)]
        return (runs[1].link - runs[0].link) / 10, runs[1].output

    (dense, _), (small, output) = per_step(plain=True), per_step(compressor=SMALL)
    assert small <= dense / 6
    assert step_bytes(output)[0] == pytest.approx(small, rel=0.05)


@pytest.mark.ci(only=["preset:small-words0"])
@pytest.mark.long(on="gpus")
@pytest.mark.parametrize(
    ("compressor", "words"),
    [
        (SMALL, []),
        (SMALL, ["--barrier", "--scaler", "--spike", 3]),
        (SMALL, ["--each-rank"]),
        ("topk:ratio=0.01+ef", ["--sgd"]),
        (SMALL, ["--each-rank", "--sharded", "fully_shard", "--spike", 3]),
    ],
)
def test_a_resumed_run_gives_the_same_bits(loop, compressor, words):
    whole = loop(*words, "--save", 4, compressor=compressor)
    resumed = loop(*words, "--resume", 4, compressor=compressor)
    assert resumed.hashes == whole.hashes
    assert "resumes without" not in resumed.output


@pytest.mark.long(on="gpus")
def test_a_checkpoint_after_the_others_have_ended_is_whole(loop):
    whole = loop(compressor=SMALL)
    loop("--steps", 5, "--save", 5, compressor=SMALL)
    assert loop("--resume", 5, compressor=SMALL).hashes == whole.hashes


@pytest.mark.ci
@pytest.mark.long(on="gpus")
def test_overlap_changes_no_bit(loop):
    whole = loop("--save", 4, compressor=SMALL, torch_overlap="1")
    assert loop("--resume", 4, compressor=SMALL).hashes == whole.hashes


def test_checkpoints_serve_with_and_without_the_launcher(tmp_path):
    launch(LOOP, tmp_path, "--save", 4, compressor=SMALL)
    assert len(torch.load(tmp_path / "4-0.pt")["optimizer"]["tersum"]["0"]) == 2
    three = launch(LOOP, tmp_path, "--resume", 4, ranks=3, compressor=SMALL)
    assert len(set(three.hashes)) == 1
    assert "resumes without" not in three.output
    launch(LOOP, tmp_path, "--resume", 4, "--save", 6, plain=True)
    output = launch(LOOP, tmp_path, "--resume", 6, compressor=SMALL).output
    assert output.count("resumes without the residuals of compression") == 1


@pytest.mark.parametrize("habit", ["returned", "new optimizer", "rollback", "stale"])
def test_a_state_has_the_residuals_of_its_optimizers_tensors(tmp_path, habit):
    output = launch(LOOP.with_name("habits.py"), tmp_path, habit, compressor=SMALL).output
    (states,) = torch.load(tmp_path / "saved.pt")["tersum"].values()
    # Until its next step, a rank passes on what it has loaded, which is its own part of a folder.
    assert len(states) == {"rollback": 1}.get(habit, 2)
    assert "this checkpoint lacks" not in output


def test_a_clipped_spike_does_not_come_back_through_error_feedback(tmp_path):
    words = "--steps", 24, "--spike", 4
    dense = launch(LOOP, tmp_path, *words, plain=True).first["loss"]
    coarse = launch(LOOP, tmp_path, *words, compressor="topk:ratio=0.2+ef").first["loss"]
    assert coarse == pytest.approx(dense, rel=0.05)


@pytest.mark.parametrize("words", [[], ["--sharded", "fully_shard"]])
def test_clipping_does_not_cut_what_error_feedback_delivers_late(tmp_path, words):
    """Top-k delivers bursts that are longer than the limit. The gradients are shorter."""
    run = functools.partial(launch, LOOP, tmp_path, *words, "--steps", 24, "--constant", "--clip")
    limit = 1.2 * run(1e9, plain=True).first["longest"]
    clipped, free = (run(one, compressor="topk:ratio=0.05+ef").first for one in (limit, 1e9))
    assert clipped["longest"] > 1.2 * limit
    assert clipped["loss"] == pytest.approx(free["loss"], rel=1e-4)


@pytest.mark.ci
def test_a_sync_method_is_refused_in_a_loop_whose_saves_tersum_cannot_see(tmp_path):
    with pytest.raises(AssertionError, match=rf'optimizer, "{DILOCO}"\).*\n +sync\.average\(\)'):
        launch(LOOP, tmp_path, torch_sync=DILOCO)


@pytest.mark.ci(only=["fully_shard"])
@pytest.mark.parametrize("kind", ["fully_shard", "fsdp1"])
def test_sharded_models_are_taken_over(tmp_path, kind):
    gloo = launch(LOOP, tmp_path, "--sharded", kind, plain=True)
    assert launch(LOOP, tmp_path, "--sharded", kind, compressor="none").hashes == gloo.hashes
    small = launch(LOOP, tmp_path, "--sharded", kind, compressor=SMALL)
    assert small.hashes != gloo.hashes
    assert small.first["loss"] == pytest.approx(gloo.first["loss"], rel=0.02)
    assert small.output.count("tersum: takes over") == 1


def test_a_compressor_replaces_pytorchs_own_hook(tmp_path):
    hooked = launch(LOOP, tmp_path, "--fp16-hook", compressor=SMALL)
    assert "replaces the program's hook fp16_compress_hook" in hooked.output
    assert hooked.hashes == launch(LOOP, tmp_path, compressor=SMALL).hashes


@pytest.mark.parametrize(
    ("variables", "words"),
    [
        ({"compressor": "preset:smal"}, "smal"),
        ({"torch_synk": DILOCO}, "TERSUM_TORCH_SYNK is not a known setting"),
        ({"torch_overlap": "maybe"}, "is not a boolean"),
    ],
)
def test_a_wrong_variable_is_refused(tmp_path, variables, words):
    with pytest.raises(AssertionError, match=words):
        launch(LOOP, tmp_path, **variables)


@pytest.mark.parametrize("kind", ["fully_shard", "fsdp1"])
def test_delta_sends_fewer_bytes_and_changes_no_bit(tmp_path, kind):
    run = functools.partial(launch, LOOP, tmp_path, "--sharded", kind, compressor=SMALL)
    dense, delta = run(emulate="100gbit"), run(emulate="100gbit", torch_weights="delta")
    assert delta.hashes == dense.hashes
    assert step_bytes(delta.output)[0] < step_bytes(dense.output)[0]
