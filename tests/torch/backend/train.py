"""DistributedDataParallel and fully_shard() with Tersum's exchange: what users combine with it.

usage: train.py SOURCE_ROOT FOLDER_OF_LIBTERSUM WORK_FOLDER [TEST [cuda|simgpu]]
"""

import contextlib
import copy
import sys
import time
import warnings

import support
from habits import Habits
from trainer import Net

RANKS = 2


class Job(Habits):
    """What is tested."""

    def test_rules_and_statistics(self):
        model = self.ddp()
        self.tersum.compress(model, "topk:ratio=0.1+ef", {"*.bias": "none", "last.*": "qint:bits=8+ef"})
        loss = self.train(model, self.sgd(model, lr=0.5), 150)
        self.same_on_all_ranks(model)
        counters = self.tersum.statistics(model)
        assert loss < 1.3 and counters["steps"] >= 149, (loss, counters)
        with self.refused("compress() has been called"):
            self.tersum.compress(model)
        for wrong, words in (("tpk", ["topk"]), ("topk:ratio=2", ["ratio"])):
            try:
                self.tersum.compress(self.ddp(), wrong)
            except RuntimeError as error:
                assert all(word in str(error) for word in words), error
            else:
                raise AssertionError(wrong)

    def test_dense_equals_ddp(self):
        """Also with accumulated gradients and with unused parameters."""
        for options in ({}, {"gradient_as_bucket_view": True}, {"find_unused_parameters": True}, {"static_graph": True}):
            results = []
            for ours in (False, True):
                model = self.ddp(Net.make(self.torch, unused=len(options) > 0 and "gradient" not in str(options)), **options)
                if ours:
                    self.tersum.compress(model, "none")
                optimizer = self.sgd(model, momentum=0.9)
                for i, (x, y) in enumerate(self.data(6)):
                    with model.no_sync() if i % 3 == 0 and not options else contextlib.nullcontext():
                        self.torch.nn.functional.cross_entropy(model(x), y).backward()
                    if i % 3 != 0 or options:
                        optimizer.step()
                        optimizer.zero_grad()
                results.append(self.weights(model))
            difference = (results[0] - results[1]).abs().max().item()
            assert difference < 1e-6, (options, difference)

    def test_odd_backward_passes(self):
        """What DDP alone does, with: gradients that are views of what is still read, or are missing; parameters with strides;
        backward passes inside backward passes; a forward pass that fails; gradients that stay between steps."""
        torch = self.torch
        from torch.utils.checkpoint import checkpoint

        class Without(torch.autograd.Function):
            forward = staticmethod(lambda _, x, parameter: x.clone())
            backward = staticmethod(lambda _, gradient: (gradient, None))

        class Pause(torch.autograd.Function):
            forward = staticmethod(lambda _, x: x.clone())
            backward = staticmethod(lambda _, gradient: time.sleep(0.03) or gradient)

        class Model(torch.nn.Module):
            def __init__(self):
                super().__init__()
                self.first, self.norm = torch.nn.Linear(50, 60), torch.nn.LayerNorm(60)
                self.a, self.b, self.idle = (torch.nn.Parameter(torch.randn(32 * 60)) for _ in range(3))
                self.turned = torch.nn.Parameter(torch.randn(60, 60).t() / 8)
                self.last = torch.nn.Linear(60, 5)

            def forward(self, x):
                x = Pause.apply(self.norm(self.first(x)))
                x = x + self.a.view(32, 60) + self.b.view(32, 60)
                x = Without.apply(x, self.idle) @ self.turned
                return checkpoint(self.last, x, use_reentrant=True)

        def run(compressor, through_buckets):
            torch.manual_seed(0)
            model = self.ddp(Model(), bucket_cap_mb=0.001)
            if compressor:
                self.tersum.compress(model, compressor, {"a": "none", "b": "none+lossless", "*": compressor})  # b leaves alone
            optimizer = self.sgd(model)
            with model.join(enable=through_buckets):
                for i, (x, y) in enumerate(self.data(6)):
                    loss = torch.nn.functional.cross_entropy((model.forward if i == 1 else model)(x), y)
                    if i == 2 and not through_buckets:
                        with contextlib.suppress(RuntimeError):
                            model(x[:, :7])
                    loss.backward()
                    optimizer.step()
                    optimizer.zero_grad(set_to_none=i < 3)
            assert not compressor or self.tersum.statistics(model)["steps"] == 6
            return self.weights(model)

        assert torch.equal(run(None, False), run("none", False))
        assert torch.equal(run("qint:bits=4+ef", True), run("qint:bits=4+ef", False))

    def test_forward_passes_that_are_repeated(self):
        model = self.ddp()
        self.tersum.compress(model, "qint:bits=4+ef")
        optimizer = self.sgd(model)
        from torch.utils.checkpoint import checkpoint
        for x, y in self.data(3):
            self.torch.nn.functional.cross_entropy(checkpoint(model, x, use_reentrant=False), y).backward()
            optimizer.step()
        self.same_on_all_ranks(model)

    def test_uneven_inputs(self):
        results = []
        for how in ("plain", "compress", "overlap"):
            model = self.ddp()
            optimizer = self.sgd(model)
            if how != "plain":
                self.tersum.compress(model, "none")
            if how == "overlap":
                self.tersum.overlap(optimizer, model)
            with model.join():
                self.train(model, optimizer, 3 + 2 * self.rank)
            results.append(self.weights(model))
        assert all(self.torch.equal(results[0], result) for result in results)

    def test_unused_parameters_are_named(self):
        if self.device.type != "cpu":
            return  # DDP says it
        model = self.ddp(Net.make(self.torch, unused=True))
        self.tersum.compress(model, "none")
        try:
            self.train(model, self.sgd(model), 2)
        except RuntimeError as error:
            assert "extra.weight, extra.bias" in str(error) and "find_unused_parameters" in str(error), error
        else:
            raise AssertionError("trained without exchanging")

    def test_overlap_changes_nothing(self):
        torch = self.torch
        makers = (lambda model: self.sgd(model, momentum=0.9, weight_decay=0.01),
                  lambda model: torch.optim.AdamW([{"params": model.module.first.parameters(), "lr": 0.01},
                                                   {"params": [p for n, p in model.module.named_parameters()
                                                               if not n.startswith("first")]}], lr=0.003))
        for make in makers:
            for spec in ("none", "topk:ratio=0.2+ef"):
                results = []
                for overlapped in (False, True):
                    model = self.ddp()
                    self.tersum.compress(model, spec)
                    optimizer = make(model)
                    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
                    if overlapped:
                        assert self.tersum.overlap(optimizer, model) is optimizer
                    self.train(model, optimizer, 12, scheduler)
                    results.append(self.weights(model))
                assert torch.equal(*results), (spec, (results[0] - results[1]).abs().max())
        # Gradients that are asked for, and evaluation in between
        results = []
        for overlapped in (False, True):
            model = self.ddp()
            optimizer = self.sgd(model)
            if overlapped:
                self.tersum.overlap(optimizer, model)
            else:
                self.tersum.compress(model)
            for x, y in self.data(5):
                self.torch.nn.functional.cross_entropy(model(x), y).backward()
                if overlapped:
                    optimizer.synchronize()
                torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1)
                optimizer.step()
                optimizer.zero_grad()
                with torch.no_grad():
                    results.append(model.module(x))
        assert all(torch.equal(a, b) for a, b in zip(results[:5], results[5:]))

    def test_adam_is_warned_of_coarse_gradients(self):
        optim = self.torch.optim
        for kind, spec, warns in ((optim.AdamW, "preset:tiny", True), (optim.AdamW, "preset:small", False), (optim.SGD, "preset:tiny", False),
                                  (optim.AdamW, "preset:tune", False)):
            model = self.ddp(self.torch.nn.Linear(200, 200, bias=False))
            self.tersum.compress(model, spec, optimizer=kind(model.parameters()))
            with warnings.catch_warnings(record=True) as found:
                warnings.simplefilter("always")
                for _ in range(6):
                    model(self.torch.ones(1, 200, device=self.device)).sum().backward()
            assert sum("learns more slowly" in str(one.message) for one in found) == (warns and self.rank == 0), (kind, spec)

    def test_momentum(self):
        model = self.ddp()
        with self.refused("optimizer="):
            self.tersum.compress(model, "topk:ratio=0.1+ef+momentum=0.9")
        with self.refused("Adam"):
            self.tersum.compress(model, "topk:ratio=0.1+ef+momentum=0.9", optimizer=self.torch.optim.Adam(model.parameters()))
        with self.refused("nesterov"):
            self.tersum.compress(model, "topk:ratio=0.1+ef+momentum=0.9", optimizer=self.sgd(model, momentum=0.9, nesterov=True))
        for spec in ("sign+ef+momentum=0.5", "dgc"):
            try:
                self.tersum.compress(model, spec, optimizer=self.sgd(model, momentum=0.8))
            except RuntimeError as error:
                assert "0.8" in str(error), error
            else:
                raise AssertionError("not refused")
        # Where little is left out, results are those of the optimizer's own momentum
        results = []
        for spec in ("none", "fp16+ef+momentum=0.9"):
            for overlapped in (False, True):
                model = self.ddp()
                optimizer = self.sgd(model, momentum=0.9, weight_decay=0.1)
                self.tersum.compress(model, spec, optimizer=optimizer)
                if overlapped:
                    self.tersum.overlap(optimizer, model)
                self.train(model, optimizer, 10)
                results.append(self.weights(model))
        assert all(self.torch.allclose(result, results[0], atol=1e-3) for result in results)
        model = self.ddp()
        optimizer = self.sgd(model, lr=0.05, momentum=0.9)
        self.tersum.compress(model, "topk:ratio=0.1+ef+momentum=0.9", optimizer=optimizer)
        assert self.train(model, optimizer, 150) < 1.3
        self.same_on_all_ranks(model)

    def test_many_buckets(self):
        """More than a GPU has queues."""
        torch = self.torch
        torch.manual_seed(0)
        model = self.ddp(torch.nn.Sequential(*(torch.nn.Linear(50, 50) for _ in range(40))), bucket_cap_mb=0.005)
        self.tersum.compress(model, "qint:bits=4+ef")
        self.train(model, self.sgd(model), 4)
        self.same_on_all_ranks(model)

    def test_kernels_that_load_meanwhile(self):
        """On GPUs the first launch of a kernel waits for all streams, and keeps all threads out of CUDA."""
        torch = self.torch
        x = torch.ones(12 << 20, device=self.device)  # more than fits into the pinned memory
        for new in (torch.sinh, torch.flipud, torch.argmin, torch.sort):
            time.sleep(0.1 * self.rank)
            work = self.dist.all_reduce(x, async_op=True)
            new(x.new_ones(9))
            work.wait()
        assert (x == RANKS ** 4).all()
        # Buffers are broadcast while the gradients of the last step are on their way.
        torch.manual_seed(0)
        model = self.ddp(torch.nn.Sequential(torch.nn.Linear(50, 9000), torch.nn.BatchNorm1d(9000), torch.nn.Linear(9000, 5)))
        self.tersum.compress(model, "qint:bits=4+ef")
        optimizer = self.tersum.overlap(torch.optim.Adamax(model.parameters()), model)
        time.sleep(0.1 * self.rank)
        work = self.dist.all_reduce(x, async_op=True)  # and this began before
        self.train(model, optimizer, 4)
        optimizer.finish()
        work.wait()
        self.same_on_all_ranks(model.module[0])

    def test_clip(self):
        """Each rank's gradients are shortened, then averaged."""
        torch = self.torch
        for clip in (0.01, 1e3):
            plain, clipped = self.ddp(), self.ddp()
            self.tersum.compress(clipped, "none", clip=clip)
            x, y = next(self.data(1))
            for model in (plain.module, clipped):  # without DDP: this rank's own
                torch.nn.functional.cross_entropy(model(x), y).backward()
            for own, mean in zip(plain.parameters(), clipped.parameters()):
                expected = own.grad * min(1, clip / RANKS ** 0.5 / own.grad.norm().item())
                self.dist.all_reduce(expected)
                assert torch.allclose(mean.grad, expected / RANKS, atol=1e-7), clip
        with self.refused("clip=0"):
            self.tersum.compress(self.ddp(), clip=0)

    def test_methods_with_rounds(self):
        """They learn as a dense exchange does. PowerSGD gets the shapes, DGC the optimizer's momentum."""
        for spec, options, share in (("powersgd:rank=4+ef", {"lr": 0.5}, 0.35),
                                     ("dgc:ratio=0.05", {"lr": 0.05, "momentum": 0.9}, 0.25)):
            model = self.ddp()
            optimizer = self.sgd(model, **options)
            self.tersum.compress(model, spec, optimizer=optimizer)
            assert self.train(model, optimizer, 150) < 1.3, spec
            self.same_on_all_ranks(model)
            counters = self.tersum.statistics(model)
            assert counters["sent_bytes"] < share * counters["dense_bytes"], (spec, counters)

    def test_scaler(self):
        """A step that overflows, and a scale that changes, are as if they had not been."""
        results = []
        for overflows in (False, True):
            model = self.ddp()
            optimizer = self.sgd(model)
            scaler = self.torch.amp.GradScaler(self.device.type, init_scale=2.0 ** 10, growth_interval=1000)
            self.tersum.compress(model, "topk:ratio=0.1+ef", scaler=scaler)
            for i, (x, y) in enumerate(self.data(10)):
                for bad in ([True, False] if overflows and i in (3, 6) else [False]):
                    loss = self.torch.nn.functional.cross_entropy(model(x), y)
                    if bad and self.rank == 1:
                        loss = loss * float("inf")
                    optimizer.zero_grad()
                    scaler.scale(loss).backward()
                    scaler.step(optimizer)
                    scaler.update()
            results.append(self.weights(model))
        assert scaler.get_scale() == 2.0 ** 8
        assert self.torch.allclose(*results, atol=1e-6), (results[0] - results[1]).abs().max()

    def test_checkpoint(self):
        """Goes on with the same bits; and with another number of ranks."""
        spec = "topk:ratio=0.05+ef"
        model = self.ddp()
        optimizer = self.sgd(model)
        self.tersum.compress(model, spec)
        self.train(model, optimizer, 5)
        saved = copy.deepcopy(model.module.state_dict())
        own, everything = self.tersum.state_dict(model), self.tersum.state_dict(model, all_ranks=True)
        self.train(model, optimizer, 5, seed=1)
        again = self.ddp()
        self.tersum.compress(again, spec)
        again.module.load_state_dict(saved)
        self.tersum.load_state_dict(again, own)
        self.train(again, self.sgd(again), 5, seed=1)
        assert self.torch.equal(self.weights(model), self.weights(again))
        for rank in range(RANKS):
            alone = self.dist.new_group([rank])
            if rank == self.rank:
                single = self.ddp(process_group=alone)
                self.tersum.compress(single, "qint:bits=4+ef")
                self.tersum.load_state_dict(single, everything)
                self.train(single, self.sgd(single), 5)

    def test_parameter_server(self):
        """A model on servers learns as with DistributedDataParallel: bulk-synchronously the steps are the same."""
        import os

        import tersum
        had_secret = "TERSUM_SECRET" in os.environ
        os.environ.setdefault("TERSUM_SECRET", "of the test")
        results = []
        for optimizer in ("sgd:lr=0.1,momentum=0.9,decay=0.01", "adam:lr=0.01,decay=0.1"):
            server = tersum.ParameterServer() if self.rank == 0 else None
            address = [server and server.address]
            self.dist.broadcast_object_list(address)
            os.environ.update(TERSUM_SERVERS=address[0], TERSUM_RANK=str(self.rank), TERSUM_SIZE=str(RANKS))
            model = Net.make(self.torch).to(self.device)
            model.first.bias.requires_grad_(bool(results))  # frozen for SGD
            served = self.tersum.parameter_server(model, optimizer)
            self.train(model, served)
            assert served.version == 20
            served.close()
            results.append(self.weights(model))
            assert server is None or server.wait(60)
        for name in ("TERSUM_SERVERS", "TERSUM_RANK", "TERSUM_SIZE", *["TERSUM_SECRET"] * (not had_secret)):
            del os.environ[name]
        for result, make in zip(results, (lambda m: self.sgd(m, momentum=0.9, weight_decay=0.01),
                                          lambda m: self.torch.optim.AdamW(m.parameters(), lr=0.01, weight_decay=0.1))):
            model = Net.make(self.torch)
            model.first.bias.requires_grad_(result is not results[0])
            model = self.ddp(model)
            self.train(model, make(model))
            assert self.torch.allclose(result, self.weights(model), atol=1e-4), (result - self.weights(model)).abs().max()

    def test_sharded(self):
        from torch.distributed.fsdp import fully_shard
        losses = {}
        for spec in (None, "none", "qint:bits=4+ef", "topk:ratio=0.1+ef"):
            model = Net.make(self.torch).to(self.device)
            for layer in (model.first, *model.middle):
                fully_shard(layer)
            fully_shard(model)
            if spec:
                self.tersum.compress(model, spec)
            losses[spec] = self.train(model, self.sgd(model, lr=0.5), 150)
            if spec:
                assert self.tersum.statistics(model)["steps"] >= 149
                self.tersum.load_state_dict(model, self.tersum.state_dict(model))
        assert abs(losses["none"] - losses[None]) < 1e-5 and max(losses.values()) < 1.3, losses

    def test_sync(self):
        """Models without DistributedDataParallel learn in rare meetings, and go on from a checkpoint."""
        torch = self.torch

        def start(method, make=self.sgd, **options):
            model = Net.make(torch).to(self.device)
            optimizer = make(model, **options)
            return model, optimizer, self.tersum.sync(model, optimizer, method)

        # Gradients in every step: as DistributedDataParallel
        model, optimizer, _ = start("bsp", momentum=0.9)
        self.train(model, optimizer, 5)
        reference = self.ddp()
        self.train(reference, self.sgd(reference, momentum=0.9), 5)
        assert torch.allclose(self.weights(model), self.weights(reference), atol=1e-6)

        for method, share in (("diloco:steps=10,rate=1,momentum=0.5", 0.11), ("local:steps=10|qint:bits=4+ef", 0.03),
                              ("streaming-diloco:steps=20,fragments=2,delay=2", 0.03), ("dpsgd", 1.1), ("adpsgd", 1.1),
                              ("ssp:staleness=3", 1.05), ("asp:steps=4", 0.3)):
            model, optimizer, sync = start(method, lr=0.5)
            self.train(model, optimizer, 150)
            sync.average()
            self.same_on_all_ranks(model)
            x, y = next(self.data(1, seed=7))
            loss = torch.nn.functional.cross_entropy(model(x), y).item()
            counters = sync.statistics()
            assert loss < 1.3 and counters["steps"] == 150, (method, loss, counters)
            assert 0 < counters["sent_bytes"] < share * counters["dense_bytes"], (method, counters)

        model, optimizer, sync = start("diloco:steps=4")
        self.train(model, optimizer, 6)
        saved = copy.deepcopy((model.state_dict(), optimizer.state_dict(), sync.state_dict()))
        self.train(model, optimizer, 6, seed=1)
        again, optimizer, sync = start("diloco:steps=4")
        with self.refused("call sync() first"):
            sync.load_state_dict(saved[2])
        for part, state in zip((again, optimizer, sync), saved):
            part.load_state_dict(state)
        self.train(again, optimizer, 6, seed=1)
        assert torch.equal(self.weights(model), self.weights(again))


def run(rank, port):
    """One rank."""
    support.stand_apart(rank)
    job = Job(rank)
    job.torch.set_num_threads(1)
    job.dist.init_process_group("tersum", init_method=f"tcp://127.0.0.1:{port}", rank=rank, world_size=RANKS)
    for name in sorted(dir(job)):
        if name.startswith("test_") and (len(sys.argv) < 5 or sys.argv[4] in name):
            getattr(job, name)()
            if rank == 0:
                print(name, flush=True)
    job.dist.destroy_process_group()


if __name__ == "__main__":
    support.prepare(sys.argv[1:4])
    import torch
    torch.multiprocessing.spawn(run, args=(support.free_port(),), nprocs=RANKS)
