"""Trainer, Accelerate, Lightning and Fabric: unchanged under the launcher, and with adapters."""

import functools
import json
import os
import subprocess
import sys
import types
from pathlib import Path

import pytest
from launching import count_summaries, launch, results_in, step_bytes
from places import PROGRAMS
from ports import free_port
from rank_processes import run_ranks

TRAINERS = Path(__file__).parent / "programs"
SMALL, DILOCO = "preset:small", "diloco:steps=3"
FRAMEWORKS = ["trainer", "accelerate", "lightning", "fabric"]


def runner(tmp_path, name):
    program, *words = name.split()
    return functools.partial(launch, TRAINERS / f"with_{program}.py", tmp_path, *words)


def adapter(**keywords):
    return "--adapter", json.dumps(keywords)


@pytest.mark.long
@pytest.mark.parametrize("name", [*FRAMEWORKS, "trainer --lora"])
def test_an_unchanged_program(tmp_path, name):
    run = functools.partial(runner(tmp_path, name), on_hosts=True)
    gloo = run(plain=True)
    assert run(compressor="none").hashes == gloo.hashes

    small = run(compressor=SMALL)
    assert len(set(small.hashes)) == 1
    assert small.output.count("tersum: takes over") == count_summaries(small.output) == 1
    dense_steps = gloo.link - run("--steps", 2, plain=True).link
    small_steps = small.link - run("--steps", 2, compressor=SMALL).link
    assert small_steps <= dense_steps / 6
    assert 6 * step_bytes(small.output)[0] == pytest.approx(small_steps, rel=0.05)

    assert run("--save", compressor=SMALL).hashes == small.hashes
    resumed = run("--resume", compressor=SMALL)
    assert resumed.hashes == small.hashes
    assert "resumes without" not in resumed.output


@pytest.mark.long(but=["trainer"])
@pytest.mark.parametrize("name", FRAMEWORKS)
def test_the_adapter_does_what_the_launcher_does(tmp_path, name):
    run = runner(tmp_path, name)
    whole = run(*adapter(compressor=SMALL, overlap=True), "--save", plain=True)
    assert whole.hashes == run(compressor=SMALL).hashes
    assert run(*adapter(compressor=SMALL), "--resume", plain=True).hashes == whole.hashes


@pytest.mark.long
@pytest.mark.parametrize("name", ["trainer", "lightning"])
def test_sync_resumes_in_the_middle_of_a_round(tmp_path, name):
    run = functools.partial(runner(tmp_path, name), *adapter(sync=DILOCO), plain=True)
    whole = run("--save")
    assert len(set(whole.hashes)) == 1
    assert run("--resume").hashes == whole.hashes


@pytest.mark.long
@pytest.mark.parametrize("name", ["trainer", "lightning"])
def test_a_variable_chooses_sync(tmp_path, name):
    run = functools.partial(runner(tmp_path, name), "--steps", 9, torch_sync=DILOCO)
    whole = run("--save")
    assert f"with sync {DILOCO}" in whole.output
    sent, dense = step_bytes(whole.output)
    assert sent < 0.75 * dense  # The 7 measured steps have 3 rounds, and up to 2 checkpoints.
    # A checkpoint is also a sync round, so the resumed run must save at the same steps.
    assert run("--resume", "--save").hashes == whole.hashes


@pytest.mark.long
def test_the_rules_of_each_adapter_go_before_its_compressor(tmp_path):
    for name in FRAMEWORKS:
        run = functools.partial(runner(tmp_path, name), plain=True)
        exempt = run(*adapter(compressor=SMALL, rules={"*": "none"}))
        assert exempt.hashes == run(*adapter(compressor="none")).hashes, name


@pytest.mark.long
def test_the_programs_own_adapter_wins_over_the_launcher(tmp_path):
    run = runner(tmp_path, "trainer")
    assert run(*adapter(compressor="none"), compressor=SMALL).hashes == run(plain=True).hashes


@pytest.mark.long
def test_accelerate_may_save_on_one_rank(tmp_path):
    run = functools.partial(runner(tmp_path, "accelerate --main-saves"), compressor=SMALL)
    assert run("--save").hashes == run("--resume").hashes


@pytest.mark.long
def test_the_callback_resumes_deepspeed_with_its_residuals(tmp_path):
    run = functools.partial(runner(tmp_path, "trainer --shard zero2"), *adapter(compressor=SMALL))
    assert run("--save", plain=True).hashes == run("--resume", plain=True).hashes


@pytest.mark.long
def test_accelerate_resumes_fsdp2_with_its_residuals(tmp_path):
    run = functools.partial(runner(tmp_path, "accelerate --shard fsdp2"), compressor=SMALL)
    assert run("--save").hashes == run("--resume").hashes


@pytest.mark.long
def test_engines_that_never_train_are_left_alone(tmp_path):
    run = functools.partial(runner(tmp_path, "deepspeed --teachers"), "--steps", 1)
    assert run(compressor=SMALL).output.count("takes over") == 1
    assert run(torch_weights="delta").output.count("takes over") == 2  # one gathers its weights


@pytest.mark.long
def test_trainer_overlaps_when_it_does_not_clip(tmp_path):
    run = runner(tmp_path, "trainer --unclipped")
    overlapped = run(*adapter(compressor=SMALL, overlap=True), plain=True)
    assert overlapped.first["in_flight"] > 10
    assert overlapped.hashes == run(compressor=SMALL).hashes


def steps_with_a_norm(rank):
    from tersum.transformers import _skip_unlogged_norms

    class Trainer:
        state = types.SimpleNamespace(global_step=0, logging_steps=3)

        def _get_grad_norm(self, model, grad_norm):
            return self.state.global_step + 1

    _skip_unlogged_norms(trainer := Trainer())
    norms = []
    for done in range(7):
        trainer.state.global_step = done
        norms.append(trainer._get_grad_norm(None))
    return norms


def test_an_overlapping_trainer_computes_the_norm_in_the_steps_that_log_it():
    (norms,) = run_ranks(steps_with_a_norm, ranks=1, backend=None)
    assert norms == [1, None, 3, None, None, 6, None]


@pytest.mark.long
def test_trainer_resumes_on_other_ranks_and_without_residuals(tmp_path):
    run = functools.partial(runner(tmp_path, "trainer"), compressor=SMALL)
    run("--save")
    assert "resumes without" not in run("--resume", ranks=3).output
    (tmp_path / "checkpoint-4/tersum_state_1.pt").unlink()
    assert run("--resume").output.count("rank 1 finds no tersum_state_1.pt") == 1


@pytest.mark.long
def test_processes_that_lightning_starts_get_the_launcher(tmp_path):
    expected = runner(tmp_path, "lightning")(compressor=SMALL).hashes
    variables = {
        **os.environ,
        "TERSUM_COMPRESSOR": SMALL,
        "MASTER_PORT": str(free_port()),
        "OMP_NUM_THREADS": "1",
        "PYTHONPATH": f"{os.environ.get('PYTHONPATH', '')}:{PROGRAMS}",
    }
    command = [sys.executable, "-B", "-m", "tersum.torch", TRAINERS / "with_lightning.py", tmp_path]
    subprocess.run(command, env=variables, check=True, timeout=180)
    assert [result["hash"] for result in results_in(tmp_path)] == expected
