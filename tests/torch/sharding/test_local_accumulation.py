"""accumulation="local" with fully_shard() and FullyShardedDataParallel."""

import copy
import os
import weakref

import pytest
import tersum.torch
import torch
import torch.distributed as dist
from linked_hosts import link_bytes, run_on_hosts
from meshes import exact, flat, mesh_of, sharded_sums
from micro_batches import KINDS, SMALL_GRADIENTS_TOO, Net, Program, accelerates_sign, shard
from patched import added_patches
from rank_processes import collect_until
from small_models import sgd
from torch.distributed import fsdp
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict
from torch.nn.parallel import DistributedDataParallel

pytestmark = [pytest.mark.long(on="gpus"), pytest.mark.long]

STEP = "early early early last step "
LEAN, SMALL = "preset:lean", "qint:bits=4+ef"
BOTH = ("fsdp", "none"), (None, None)  # the sign and the compressor, with and without Tersum
PROGRAMS = {
    "a shorter last step": (STEP * 2 + "early last step last step", {}),
    "unused parameters": ("early -early -last step -early last step -early early -last step", {}),
    "clipping": ("early early last clip step " * 2, {}),
    "an overflow": ("early! early last step " + "early last clip step " * 3, {"scales": True}),
    "a whole step thrown away": ("early last drop early last zero " + STEP, {}),
    "gradients that stay": ("early last early early last step", {}),
}


def close(ours, plain, what, tolerance=2e-6):
    difference = (ours.weights() - plain.weights()).abs().max()
    assert difference <= tolerance, (what, ours.kind, ours.sign, difference)
    ours.reducer.close()


def gives_the_plain_gradients(me, kind):
    for name, (words, options) in PROGRAMS.items():
        plain = Program(me, kind, None, None, **options).run(words)
        assert (plain.weights() - Program(me, kind, None, None).weights()).abs().max() > 1e-4
        for sign in "fsdp", "accelerate":
            ours = Program(me, kind, sign, **options).run(words)
            assert ours.reducer.statistics()["steps"] == words.count("last"), (name, sign)
            close(ours, plain, name)


@pytest.mark.ci(only=["fsdp2-ab", "fsdp1 flat-ab"])
@pytest.mark.everyday(only=["fsdp2-ab"])
@pytest.mark.parametrize("hosts", ["ab", "aabb", "aba"])
@pytest.mark.parametrize("kind", KINDS)
def test_gradients_are_those_of_plain_fsdp(job, kind, hosts):
    job(gives_the_plain_gradients, kind, hosts=hosts)


def with_frozen_layers():
    net = Net()
    for block in net.first, net.second:
        block.always.requires_grad_(False)
    net.rare.requires_grad_(False)
    return net


def other_models(me, kind):
    words = STEP + "early -early -last step"
    for net in with_frozen_layers, lambda: Net(recomputes=True):
        plain = Program(me, kind, None, None, net()).run(words)
        for sign in "fsdp", "accelerate":
            close(Program(me, kind, sign, net=net()).run(words), plain, "frozen or recomputed")
    plain = Program(me, kind, None, None).run(words)
    can_offload = kind == "fsdp2" or me.device.type != "cpu"
    for sign in ["fsdp", "accelerate"] * can_offload:
        close(Program(me, kind, sign, offload=True).run(words), plain, "offloaded")
    plain = Program(me, kind, None, None, dtype=torch.bfloat16).run(words)
    close(Program(me, kind, dtype=torch.bfloat16).run(words), plain, "bf16", tolerance=5e-3)


@pytest.mark.ci(on="gpus", only=["fsdp2-local"])
@pytest.mark.parametrize("place", ["local", "local:share=gpu"])
@pytest.mark.parametrize("kind", KINDS[:2])
def test_frozen_layers_recomputation_offloading_and_bf16(job, kind, place):
    job(other_models, kind, hosts="aabb", environment={"PLACE": place})


def throws_away(me, kind):
    for how in "drop", "zero", "evaluate-and-drop", *["drop-some"] * (kind != "fsdp1 flat"):
        words = f"early early {how} early last step early {how} -last step"
        plain = Program(me, kind, None, None).run(words)
        close(Program(me, kind, "accelerate").run(words), plain, how)
        if kind == "fsdp2":  # zero_grad() reaches deferred gradients only in gathered modules
            plain = Program(me, kind, "fsdp", None).run(words)
        close(Program(me, kind).run(words), plain, how)
    if kind == "fsdp1":  # Some ranks keep sums, but have no shard of a trained parameter.
        words = "early drop early last step"
        plain = Program(me, kind, None, None, with_frozen_layers()).run(words)
        close(Program(me, kind, net=with_frozen_layers()).run(words), plain, "frozen")


@pytest.mark.parametrize("kind", KINDS)
def test_zero_grad_between_micro_batches(job, kind):
    job(throws_away, kind, hosts="aabb")


def negate(program):
    for parameter in program.model.parameters():
        if parameter.grad is not None:
            parameter.grad.neg_()


def halve_through_data(program):
    for parameter in program.model.parameters():
        if parameter.grad is not None:
            parameter.grad.data.mul_(0.5)


def refuses_incomplete_gradients(me, kind):
    plain = Program(me, kind, None, None).run("early early last step")
    for sign in "fsdp", "accelerate":
        ours = Program(me, kind, sign).run("early early")
        with pytest.raises(RuntimeError, match=r"optimizer.step\(\) was called"):
            ours.optimizer.step()
        with pytest.raises(RuntimeError, match="between the micro-batches"):
            ours.reducer.state_dict()
        close(ours.run("last step"), plain, "after the refusals")
    ours = Program(me, kind, "accelerate").run("early drop")
    ours.optimizer.step()
    ours.reducer.state_dict()
    ours.run("early")
    ours.optimizer.step(lambda: ours.run("last") and None)
    # The first may have had more to clip in the whole gradient, and no counter shows the last.
    for change in lambda one: one.clip(1e6), negate, halve_through_data:
        change(ours := Program(me, kind, "accelerate").run("early"))
        with pytest.raises(RuntimeError, match="clipped, unscaled or otherwise changed"):
            ours.run("last")


@pytest.mark.ci(only=["fsdp2"])
@pytest.mark.parametrize("kind", KINDS)
def test_incomplete_gradients_are_refused(job, kind):
    job(refuses_incomplete_gradients, kind, hosts="aab")


def keeps_the_ways_of_fsdp2(me):
    words = "early clip early last step"
    plain = Program(me, "fsdp2", "fsdp", None).run(words)
    ours = Program(me, "fsdp2").run("early")
    assert all(one.grad is None for one in ours.model.parameters())
    close(ours.run("clip early last step"), plain, "clipping finds no gradients")

    ours = Program(me, "fsdp2")
    ours.model.set_reshard_after_backward(False)
    ours.run("early early").model.set_reshard_after_backward(True)
    close(ours.run("last step"), plain, "weights that stay gathered")

    ours = Program(me, "fsdp2").run("early")
    assert get_optimizer_state_dict(ours.model, ours.optimizer)["state"]  # by a step with lr=0
    ours.model.set_gradient_divide_factor(3.0)
    with pytest.raises(RuntimeError, match="set_gradient_divide_factor"):
        ours.run("last")
    if not hasattr(ours.model, "finalize_backward"):
        return
    ours.model.reset_iter_state()
    ours.model.set_gradient_divide_factor(None)
    ours.batches = 0
    close(ours.run("early early last step"), plain, "after a failed pass")

    ours = Program(me, "fsdp2")
    ours.model.set_manual_backward_finalization(True)
    ours.run("early early early").model.finalize_backward()
    close(ours.run("step"), plain, "finalised by hand")


def test_fsdp2_keeps_its_ways(job):
    job(keeps_the_ways_of_fsdp2, hosts="aab")


def beside_tensor_parallelism(me):
    results = []
    for spec in None, "none":
        model, place = sharded_sums("tensor parallel")
        reducer = spec and tersum.torch.compress(model, spec, accumulation="local")
        for batch in range(3):
            model.set_requires_gradient_sync(batch == 2)
            model(exact(batch, place), with_b=batch == 0).backward()
        sgd(model).step()
        results.append(flat(model))
    assert torch.equal(*results) and results[0].any()
    assert reducer.statistics()["steps"] == 1


def with_room_in_one_group(me):
    os.environ["TERSUM_DELTA_BYTES"] = "1K" if me.rank % 2 else "1M"
    model, place = sharded_sums("tensor parallel")
    tersum.torch.compress(model, LEAN, accumulation="local")
    for batch in range(3):
        model.set_requires_gradient_sync(batch == 2)
        model(exact(batch, place)).backward()
    return model.b.grad.to_local()


def with_one_group_inside_a_host(_):
    with pytest.raises(ValueError, match="spread over hosts in different ways"):
        tersum.torch.compress(sharded_sums("tensor parallel")[0], "none", accumulation="local")


def test_tensor_parallelism(job, device):
    if device != "cpu":
        pytest.skip("the mesh is one of CPUs")
    job(beside_tensor_parallelism, hosts="aabb", backend="gloo")
    replicas = job(with_room_in_one_group, hosts="aabb", backend="gloo")
    assert replicas[0].any() and torch.equal(replicas[0], replicas[1])
    job(with_one_group_inside_a_host, hosts="aaab", backend="gloo")


def resumes(me, kind):
    for spec in LEAN, SMALL:
        options = {"spec": spec, "weights": "delta", "offload": spec == SMALL and kind == "fsdp2"}
        first = Program(me, kind, **options).run(STEP * 2)
        shards = [one.detach().clone() for one in first.model.parameters()]
        states = copy.deepcopy((first.optimizer.state_dict(), first.reducer.state_dict()))
        second = Program(me, kind, **options)
        with torch.no_grad():
            for parameter, saved in zip(second.model.parameters(), shards):
                parameter.copy_(saved)
        second.optimizer.load_state_dict(states[0])
        second.reducer.load_state_dict(states[1])
        second.batches = first.batches
        assert torch.equal(first.run(STEP * 2).weights(), second.run(STEP * 2).weights())
        start, plain = Program(me, kind, None, None).weights(), Program(me, kind, None, None)
        moved = plain.run(STEP * 4).weights() - start
        assert 0 < (first.weights() - plain.weights()).norm() < 0.3 * moved.norm()


@pytest.mark.parametrize("kind", KINDS[:2])
def test_a_lossy_run_resumes_bitwise(job, kind):
    job(resumes, kind, hosts="aabb", environment=SMALL_GRADIENTS_TOO)


def bytes_of_a_step(me):
    for kind in KINDS[:2]:
        sent = []
        for words in "last step ", STEP:
            ours = Program(me, kind, spec=LEAN, net=Net(768), weights="delta")
            ours.optimizer.param_groups[0]["lr"] = 0  # so that only gradients cross the link
            ours.run(words)
            dist.barrier()
            before, counted = link_bytes(), ours.reducer.statistics()
            ours.run(words)
            dist.barrier()
            sent.append(link_bytes() - before)
            assert ours.reducer.statistics()["steps"] == counted["steps"] + 1
            ours.reducer.close()
        assert 100_000 < sent[1] <= 1.1 * sent[0], (kind, sent)


@pytest.mark.ci(only=["ab"])
@pytest.mark.parametrize("hosts", ["ab", "aabb", "aabbcc"])
def test_four_micro_batches_send_the_bytes_of_one(device, hosts):
    if device != "cpu":
        pytest.skip("the kernel's counter is read in jobs on CPUs")
    run_on_hosts(bytes_of_a_step, hosts=hosts)


def counts_only_what_fsdp_would_send(me, kind):
    def dense_bytes(sign, accumulation):
        program = Program(me, kind, sign, accumulation=accumulation).run(STEP)
        return program.reducer.statistics()["link_dense_bytes"]

    for sign in "fsdp", "accelerate":
        assert dense_bytes(sign, "local") == pytest.approx(dense_bytes(sign, "none"), abs=2)


@pytest.mark.ci(only=["fsdp2"])
@pytest.mark.parametrize("kind", KINDS[:2])
def test_no_counter_flatters(job, kind):
    job(counts_only_what_fsdp_would_send, kind, hosts="aabb")


def with_little_room(me, kind, weights):
    words = STEP + "early -last step"
    plain = Program(me, kind, None, None).run(words)
    ours = Program(me, kind, weights=weights).run(words)
    assert ours.reducer.statistics()["steps"] >= 5
    close(ours, plain, "little room")


# A block's sums take 5.6 kB on a host, and the copy of the weights takes 34 kB.
@pytest.mark.parametrize(("budget", "weights"), [("14K", "none"), ("47K", "delta")])
@pytest.mark.parametrize("kind", KINDS[:2])
def test_modules_without_room_cross_in_every_pass(job, capfd, kind, budget, weights):
    job(with_little_room, kind, weights, hosts="ab", environment={"TERSUM_DELTA_BYTES": budget})
    assert capfd.readouterr().err.count("1 of 4 modules send their gradients after every") == 1


def unfreezes(me, kind):
    programs = [Program(me, kind, sign, spec, with_frozen_layers()) for sign, spec in BOTH]
    for program in programs:
        program.run(STEP).net.requires_grad_(True)
        program.optimizer = torch.optim.SGD(program.model.parameters(), 0.1)
        program.run(STEP * 2)
    close(*programs, "unfrozen")


@pytest.mark.parametrize("kind", KINDS[:2])
def test_modules_that_are_unfrozen_later_cross_in_every_pass(job, capfd, kind):
    job(unfreezes, kind, hosts="aab")
    assert capfd.readouterr().err.count("were unfrozen after compress()") == 1


def trains(me, kind, sign, words, scales=False):
    plain = Program(me, kind, None, None, scales=scales).run(words)
    close(Program(me, kind, sign, scales=scales).run(words), plain, words)


@pytest.mark.parametrize("kind", KINDS[:2])
def test_only_a_loop_that_accumulates_without_a_sign_is_told(job, capfd, kind):
    job(trains, kind, None, STEP * 2, hosts="ab")
    assert capfd.readouterr().err.count("does not say which micro-batch is the last") == 1
    job(trains, kind, None, "last step last! step last zero last step", True, hosts="ab")
    job(trains, kind, "fsdp", STEP * 2, hosts="ab")
    assert "does not say" not in capfd.readouterr().err


def watches_optimizers():
    return any("step_pre_hook" in name for name in added_patches())


def changes_nothing(me):
    for kind in KINDS[:2]:
        runs = [Program(me, kind, spec=LEAN, accumulation=one) for one in ("local", "none")]
        assert torch.equal(*(one.run(STEP).weights() for one in runs))
        assert runs[0].reducer.statistics() == runs[1].reducer.statistics()
    tersum.torch.compress(DistributedDataParallel(Net().to(me.device)), LEAN, accumulation="local")
    assert not watches_optimizers()


def test_it_changes_nothing_on_one_host_or_under_ddp(job):
    job(changes_nothing, hosts="aa", environment=SMALL_GRADIENTS_TOO)


def refuses(me):
    model = shard(Net(), "fsdp2", me.device)
    with pytest.raises(ValueError, match='accumulation="locale": write "local"'):
        tersum.torch.compress(model, accumulation="locale")
    for value in 4, False:
        with pytest.raises(TypeError, match="is not a spec"):
            tersum.torch.compress(model, accumulation=value)
    os.environ["TERSUM_TORCH_ACCUMULATION"] = "local" * me.rank if me.rank < 2 else ""
    with pytest.raises(ValueError, match="set TERSUM_TORCH_ACCUMULATION on all hosts"):
        tersum.torch.compress(model)
    os.environ["TERSUM_TORCH_ACCUMULATION"] = "local"
    mesh = mesh_of(me.device.type, (2, 2))
    with pytest.raises(ValueError, match="does not work with HSDP"):
        tersum.torch.compress(fsdp.fully_shard(Net(), mesh=mesh))
    hybrid = fsdp.FullyShardedDataParallel(
        Net(),
        process_group=(mesh.get_group(1), mesh.get_group(0)),
        sharding_strategy=fsdp.ShardingStrategy.HYBRID_SHARD,
        device_id=me.device,
    )
    with pytest.raises(ValueError, match="does not work with HYBRID_SHARD"):
        tersum.torch.compress(hybrid)
    tersum.torch.compress(model).close()


def test_mistakes_and_hybrid_sharding_are_refused(job):
    job(refuses, hosts="aabb")


def loses_a_peer(me, kind):
    ours = Program(me, kind).run(STEP + "early")
    if me.rank == 1:
        ours.net.second.register_full_backward_pre_hook(lambda *_: os._exit(3))
    with pytest.raises(dist.DistBackendError, match="rank 1"):
        ours.run("early last step")


@pytest.mark.parametrize("kind", KINDS[:2])
def test_a_peer_that_dies_in_an_early_pass_is_an_error(job, kind):
    raising = {"TORCH_NCCL_BLOCKING_WAIT": "1"}  # or a failed all-gather on a GPU ends the process
    assert job(loses_a_peer, kind, hosts="aabb", may_die=[1], environment=raising)[1] == 3


def has_nothing_to_keep(me, kind):
    model = shard(Net().requires_grad_(False), kind, me.device)
    reducer = tersum.torch.compress(model, LEAN, accumulation="local")
    x = torch.ones(1, 37, device=me.device, requires_grad=True)
    for _ in range(2):
        with accelerates_sign(model):
            model(x).sum().backward()
    assert x.grad.any() and reducer.statistics()["steps"] == 0
    reducer.state_dict()
    reducer.close()


@pytest.mark.parametrize("kind", KINDS[:2])
def test_a_frozen_model_that_gradients_pass_through(job, kind):
    job(has_nothing_to_keep, kind, hosts="aab")


def leaves_nothing_behind(me, kind):
    plain = Program(me, kind, "fsdp", None).run(STEP * 2)
    ours = Program(me, kind).run(STEP)
    assert watches_optimizers()
    ours.reducer.close()
    assert not watches_optimizers()
    close(ours.run(STEP), plain, "after close()")
    model = weakref.ref(Program(me, kind).run(STEP + "early").net)
    assert collect_until(lambda: model() is None)
    assert collect_until(lambda: not watches_optimizers())


@pytest.mark.parametrize("kind", KINDS[:2])
def test_closing_or_freeing_the_model_leaves_nothing_behind(job, kind):
    job(leaves_nothing_behind, kind, hosts="aab")
