"""accumulation="local" with DeepSpeed's ZeRO."""

import importlib.util

import pytest
import tersum.torch
import torch
import torch.distributed as dist
from engines import (
    BF16,
    ENVIRONMENT,
    FP16,
    IS_OLD,
    OFFLOAD,
    RELEASE,
    WIDE_SUMS,
    Net,
    deepspeed,
    engine_of,
    failures_of,
    train,
    weights,
)
from linked_hosts import link_bytes, run_on_hosts
from tersum.torch._compress import reducer_of

pytestmark = [
    pytest.mark.long(on="gpus"),
    pytest.mark.long(variants=True),
    pytest.mark.skipif(not importlib.util.find_spec("deepspeed"), reason="no DeepSpeed"),
]

FOUR = {"gradient_accumulation_steps": 4}
# Net leaves a layer out in every third batch: in the last one of the first step, for example.
BATCHES = range(8)


def engine(stage, spec, zero=None, net=None, accumulation="local", delta="", **config):
    """Its optimizer is SGD, which does not magnify the rounding of tiny gradients."""
    net = net or Net()
    optimizer = torch.optim.SGD([one for one in net.parameters() if one.requires_grad], 0.2, 0.5)
    made = engine_of(net, stage, None, zero, given=optimizer, **{**FOUR, **config})
    if spec is not None:
        tersum.torch.compress(made, spec, accumulation=accumulation, weights=delta)
    return made


def both(program, stage, zero=None, config=None, tolerance=1e-5, steps=2):
    plain, ours = (engine(stage, spec, zero, **config or {}) for spec in (None, "none"))
    start = weights(plain)
    program(plain), program(ours)
    error, moved = (weights(ours) - weights(plain)).norm(), (weights(plain) - start).norm()
    assert error <= tolerance * moved and moved > 0, (error, moved)
    assert tersum.torch.statistics(ours)["steps"] == steps


def usual(one):
    train(one, BATCHES)


def with_all_layers(one):
    """With offloading, DeepSpeed before 0.20 loses the gradients of a layer that a pass omits."""
    train(one, [3 * batch + 1 for batch in BATCHES])


def overflowing(one):
    for batch in range(12):
        one.backward(one(batch) * (float("inf") if (batch, dist.get_rank()) == (1, 1) else 1))
        one.step()
    assert one.skipped_steps == 1


def with_boundaries(one):
    """As Accelerate does it, with a shorter last step."""
    for batch in range(6):
        one.set_gradient_accumulation_boundary(batch in (3, 5))
        one.backward(one(batch))
        one.step()


def unmanaged(one):
    for batch in BATCHES:
        one.backward(one(batch))
        if batch in (3, 7):
            one.step()


def throwing_away(one):
    train(one, range(2))
    one.optimizer.zero_grad()  # ZeRO 3 drops its sums here, and ZeRO 2 keeps them
    train(one, range(2, 8))


def reading(one):
    train(one, range(2))
    gradient = deepspeed().utils.safe_get_full_grad(one.module.middle.weight)
    deepspeed().utils.safe_set_full_grad(one.module.middle.weight, 3 * gradient)
    train(one, range(2, 4))


def refuses_what_would_lack_sums():
    ours = engine(3, "none")
    train(ours, range(2))
    with pytest.raises(RuntimeError, match="safe_get_local_grad"):
        deepspeed().utils.safe_get_local_grad(ours.module.middle.weight)
    with pytest.raises(RuntimeError, match="between the micro-batches"):
        tersum.torch.state_dict(ours)
    with pytest.raises(RuntimeError, match="Run the last micro-batch before you close"):
        reducer_of(ours).close()


def refuses_what_loses_micro_batches():
    with pytest.raises(ValueError, match="which loses micro-batches: upgrade to 0.19"):
        engine(2, "none", OFFLOAD)


def resumes(stage, spec, zero, folder):
    first, second = (engine(stage, spec, zero, **BF16) for _ in "12")
    train(first, BATCHES)
    first.save_checkpoint(folder)
    second.load_checkpoint(folder)
    train(first, range(8, 10))
    first.save_checkpoint(folder, "inside a step")  # it has no gradients, and changes nothing
    assert torch.equal(train(first, range(10, 16)), train(second, range(8, 16)))


def changes_nothing():
    runs = [engine(1, "preset:lean", accumulation=one) for one in ("local", "none")]
    assert torch.equal(*(train(one, BATCHES) for one in runs))
    assert tersum.torch.statistics(runs[0]) == tersum.torch.statistics(runs[1])


def cases(folder):
    small_scale = {"fp16": {**FP16["fp16"], "initial_scale_power": 8, "loss_scale_window": 100}}
    offloaded = with_all_layers if RELEASE.startswith("0.1") else usual
    found = {
        "ZeRO 1": (changes_nothing,),
        "refusals": (refuses_what_would_lack_sums,),
        "reading": (both, reading, 3),
    }
    for stage in 2, 3:
        own = {
            "usual": (both, usual, stage),
            "small buckets": (both, usual, stage, {"reduce_bucket_size": 3000}),
            "overlap": (both, usual, stage, {"overlap_comm": True, "contiguous_gradients": False}),
            "offload": (both, offloaded, stage, OFFLOAD),
            "clipping": (both, usual, stage, None, {"gradient_clipping": 0.05}),
            "bf16": (both, usual, stage, None, WIDE_SUMS, 0.1),
            "overflow": (both, overflowing, stage, None, small_scale, 0.02, 3),
            "boundaries": (both, with_boundaries, stage),
            "unmanaged": (
                both,
                unmanaged,
                stage,
                OFFLOAD,
                {"managed_gradient_accumulation": False},
            ),
            "zero_grad": (both, throwing_away, stage),
            "resume": (resumes, stage, "preset:lean", None, f"{folder}/lean{stage}"),
            "residuals": (resumes, stage, "qint:bits=4+ef", OFFLOAD, f"{folder}/ef{stage}"),
        }
        if IS_OLD:
            del own["unmanaged"]  # It has no such setting.
        if IS_OLD and stage == 2:
            own["offload"] = own["residuals"] = (refuses_what_loses_micro_batches,)
        found.update({f"ZeRO {stage}, {name}": case for name, case in own.items()})
    return found


@pytest.mark.parametrize("hosts", ["ab", "aabb"])
def test_gradients_are_those_of_plain_deepspeed(device, tmp_path, hosts):
    failures = failures_of(cases(tmp_path), device, hosts=hosts, backend="gloo")
    assert not failures, "\n".join(f"{name}: {text}" for name, text in failures.items())


def without_a_sign():
    def program(one):
        for batch in range(4):
            one.backward(one(batch))
            if batch % 2:
                one.step()

    both(program, 2, config={"gradient_accumulation_steps": 1}, steps=4)


def test_a_loop_without_a_sign_is_told_once(device, capfd):
    assert not failures_of({"": (without_a_sign,)}, device, hosts="ab", backend="gloo")
    assert capfd.readouterr().err.count("does not say which micro-batch is the last") == 1


def bytes_of_a_step(_):
    for stage in 2, 3:
        sent = []
        for passes in 1, 4:
            config = {"gradient_accumulation_steps": passes}
            ours = engine(stage, "preset:lean", net=Net(1024), delta="delta", **config)
            ours.optimizer.optimizer.param_groups[0]["lr"] = 0  # so that only gradients cross
            for _ in range(2):
                dist.barrier()
                before = link_bytes()
                for _ in range(passes):
                    ours.backward(ours(1))
                    ours.step()
                dist.barrier()
            sent.append(link_bytes() - before)
        assert 100_000 < sent[1] <= 1.1 * sent[0], (stage, sent)


@pytest.mark.parametrize("hosts", ["ab", "aabb", "aabbcc"])
def test_four_micro_batches_send_the_bytes_of_one(device, hosts):
    if device != "cpu":
        pytest.skip("the kernel's counter is read in jobs on CPUs")
    run_on_hosts(bytes_of_a_step, hosts=hosts, backend="gloo", environment=ENVIRONMENT)
