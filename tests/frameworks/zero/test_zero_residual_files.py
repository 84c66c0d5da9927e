"""A checkpoint of DeepSpeed brings back exactly its own residuals, wherever their files lie."""

import importlib.util
import shutil
import warnings

import pytest
import tersum.torch
import torch
import torch.distributed as dist
from engines import ENVIRONMENT, Vectors, engine_of, noise, train, weights
from rank_processes import run_ranks
from tersum.torch._frameworks.zero.checkpoints import Loaded, catch_up

pytestmark = pytest.mark.skipif(not importlib.util.find_spec("deepspeed"), reason="no DeepSpeed")

TOP_K, FILES = "topk:ratio=0.5+ef", [f"tersum_residuals_rank_{rank}.pt" for rank in (0, 1)]


def compressed(spec, stage=0):
    engine = engine_of(Vectors(), stage)
    return engine, tersum.torch.compress(engine, spec)._source


def assert_delivers(engine, right):
    before = weights(engine)
    arrived = before - train(engine, [0 * noise(0)] * 5)
    torch.testing.assert_close(arrived, right + 0 * arrived, rtol=0, atol=1e-7)


def once(function, *arguments):
    dist.barrier()
    if dist.get_rank() == 0:
        function(*arguments)
    dist.barrier()


def saved_with_residuals(folder):
    """Returns an engine, its source, and what the checkpoint in `folder` has held back."""
    warnings.filterwarnings("error", "tersum")
    engine, source = compressed(TOP_K)
    owed = (noise(0) + noise(1)) / 2 + train(engine, [noise(dist.get_rank())])
    mine = {"epoch": 7}
    engine.save_checkpoint(folder, client_state=mine)
    assert mine == {"epoch": 7} and owed.norm() > 0.1
    return engine, source, owed


def finds_its_files(_, root):
    engine, source, owed = saved_with_residuals(root / "run")
    first = root / "run/global_step1"
    assert sorted(one.name for one in first.glob("tersum*")) == FILES
    assert engine.load_checkpoint(root / "nothing") == (None, None)
    assert_delivers(engine, owed)

    def resumes(folder, tag):
        train(engine, [noise(9)])  # Its residuals are replaced.
        _, client_state = engine.load_checkpoint(folder, tag)
        assert client_state["epoch"] == 7 and "tersum_residuals" not in client_state
        assert source.next_step == 1
        assert_delivers(engine, owed)

    once(shutil.copytree, first, root / "copy/converted", False, shutil.ignore_patterns("tersum*"))
    resumes(root / "copy", "converted")  # The files are in the original folder.
    once(shutil.move, first, root / "copy")
    resumes(root / "copy", "converted")  # They are in a sibling with the original's name.
    once(shutil.move, root / "copy/global_step1", root / "copy/renamed")
    resumes(root / "copy", "renamed")


def drops_what_does_not_belong(_, root):
    engine, _, _ = saved_with_residuals(root)
    engine.load_checkpoint(root, load_module_only=True)
    assert_delivers(engine, 0)
    train(engine, [noise(2)])
    for tag in "earlier", "mixed":
        engine.save_checkpoint(root, tag)
    once(shutil.copy, root / "earlier" / FILES[1], root / "mixed")
    engine_of(Vectors(), 0).save_checkpoint(root, "plain")
    for tag, end in ("mixed", f"zero. All ranks need the files {FILES[0]}"), ("plain", r"zero\.$"):
        train(engine, [noise(3)])
        with pytest.warns(UserWarning, match=f"{tag} has no residuals.*{end}"):
            engine.load_checkpoint(root, tag)
        assert_delivers(engine, 0)


def keeps_only_the_step(_, root):
    saved_with_residuals(root)
    engine = engine_of(Vectors(), 0)
    reducer = tersum.torch.compress(engine, "preset:lean")
    source = reducer._source
    train(engine, map(noise, range(3)))
    engine.save_checkpoint(root, "lean")
    right = train(engine, [noise(3)])
    engine_of(Vectors(), 0).save_checkpoint(root, "plain")
    for tag, step in ("plain", 0), ("global_step1", 1), ("lean", 3):
        engine.load_checkpoint(root, tag)
        assert reducer.step == step, tag
    engine.backward(engine(noise(3)))
    assert (source.steps, source.applied_steps) == (5, 4)
    engine.step()
    assert source.applied_steps == 5 and torch.equal(weights(engine), right)
    assert reducer.step == 4
    reducer.step = 9
    assert reducer.step == 9
    with pytest.warns(UserWarning, match=r"lean has no residuals.*zero\.$"):
        compressed(TOP_K)[0].load_checkpoint(root, "lean")


def catches_up(_, root):
    engine, source, owed = saved_with_residuals(root)
    engine.load_checkpoint(root, load_module_only=True)
    catch_up(source, root)  # The engine's own load counts.
    assert_delivers(engine, 0)
    engine, source = compressed(TOP_K, stage=2)  # It cuts the parameters in another way.
    for right in owed, 0:
        catch_up(source, root / "global_step1")
        assert_delivers(engine, right)
    return owed


def resumes_on_one_rank(_, root, owed):
    engine, source = compressed(TOP_K)
    catch_up(source, root)
    assert_delivers(engine, owed)


def run(function, *arguments, ranks=2):
    return run_ranks(function, *arguments, ranks=ranks, backend="gloo", environment=ENVIRONMENT)


@pytest.mark.long
def test_residuals_are_found_after_a_checkpoint_was_converted_or_moved(tmp_path):
    run(finds_its_files, tmp_path)


@pytest.mark.long
def test_all_ranks_restart_from_zero_unless_all_files_are_of_this_checkpoint(tmp_path):
    run(drops_what_does_not_belong, tmp_path)


@pytest.mark.long
def test_a_stateless_compressor_resumes_at_the_saved_step(tmp_path):
    run(keeps_only_the_step, tmp_path)


@pytest.mark.long
def test_a_load_before_compress_is_made_up_for_once_and_in_any_partitioning(tmp_path):
    run(resumes_on_one_rank, tmp_path, run(catches_up, tmp_path)[0], ranks=1)


def saves_around_the_inner_step(_, stage):
    """The fp32 weights are those of the first step before it, and of the second one after it."""
    engine = engine_of(Vectors(), stage)
    inner, states = engine.optimizer.optimizer, []
    for register in inner.register_step_pre_hook, inner.register_step_post_hook:
        register(lambda *_: states.append(reducer.state_dict()))
    reducer, owed, total = tersum.torch.compress(engine, TOP_K), [], 0
    for seed in 0, 2:
        total += (noise(seed) + noise(seed + 1)) / 2
        owed.append(total + train(engine, [noise(seed + dist.get_rank())]))
    for state, right in zip(states[-2:], owed, strict=True):
        new = engine_of(Vectors(), stage)
        tersum.torch.compress(new, TOP_K).load_state_dict(state)
        assert_delivers(new, right)


@pytest.mark.parametrize("stage", [2, pytest.param(3, marks=pytest.mark.long)])
def test_a_save_in_a_hook_of_the_inner_optimizer_fits_its_weights(stage):
    run(saves_around_the_inner_step, stage)


def test_an_early_load_tells_whether_the_run_goes_on_with_residuals():
    files = {"number": 1, "ranks": 2, "folder": "run"}
    for note, right in (files, True), ({"step": 3}, False), (None, False):
        client_state = {"epoch": 7, **({"tersum_residuals": note} if note else {})}
        assert Loaded.of("run/model.pt", client_state).has_residuals == right
        assert client_state == {"epoch": 7}
