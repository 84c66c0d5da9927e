"""Horovod's interface, as its users write it. Every rank runs this file:

tersum-run -n 2 --horovod -- python interface_test.py
"""

import json
import os
import random
import tempfile
import unittest
import warnings

try:
    import torch
except ImportError:
    raise SystemExit(77) from None
if torch.__version__ < "2.1":
    raise SystemExit(77)

import horovod.torch as hvd
from horovod.common.exceptions import HorovodInternalError

hvd.init()
RANK, SIZE = hvd.rank(), hvd.size()


def model_of(seed=0):
    torch.manual_seed(seed)
    return torch.nn.Sequential(torch.nn.Linear(6, 5), torch.nn.Tanh(), torch.nn.Linear(5, 2))


def batch_of(rank):
    generator = torch.Generator().manual_seed(rank)
    return torch.randn(4, 6, generator=generator), torch.randn(4, 2, generator=generator)


def gradients_of(model, rank):
    """Of one rank's batch."""
    x, y = batch_of(rank)
    return torch.autograd.grad(torch.nn.functional.mse_loss(model(x), y), model.parameters())


def averages_of(model):
    """The gradients that all ranks together must get."""
    every = [gradients_of(model, rank) for rank in range(SIZE)]
    return [sum(parts) / SIZE for parts in zip(*every)]


def backward(model):
    x, y = batch_of(RANK)
    torch.nn.functional.mse_loss(model(x), y).backward()


class Operations(unittest.TestCase):
    def test_meet_in_any_order(self):
        names = [str(i) for i in range(200)]
        random.Random(RANK).shuffle(names)
        handles = {
            name: hvd.allreduce_async(
                torch.full((int(name) + 1,), float(RANK)), name=name, op=hvd.Sum
            )
            for name in names
        }
        for name, handle in handles.items():
            self.assertEqual(
                hvd.synchronize(handle).tolist(), [SIZE * (SIZE - 1) / 2] * (int(name) + 1)
            )

    def test_errors_name_ranks_and_values(self):
        with self.assertRaisesRegex(
            HorovodInternalError, r"the shape is \[1\] on rank 0 and \[2\] on rank"
        ):
            hvd.allreduce(torch.ones(2 if RANK else 1), name="shapes")
        self.assertEqual(hvd.allreduce(torch.ones(2), name="shapes").tolist(), [1, 1])

    def test_bfloat16(self):
        self.assertEqual(
            hvd.allreduce(torch.ones(3, dtype=torch.bfloat16), op=hvd.Sum).tolist(), [SIZE] * 3
        )

    def test_ragged_results(self):
        rows = hvd.allgather(torch.full((RANK, 2), RANK))
        self.assertEqual(rows.tolist(), [[r, r] for r in range(SIZE) for _ in range(r)])
        result, received = hvd.alltoall(
            torch.arange(SIZE * (SIZE + 1) // 2), splits=list(range(1, SIZE + 1))
        )
        self.assertEqual(received.tolist(), [RANK + 1] * SIZE)
        self.assertEqual(len(result), SIZE * (RANK + 1))


class Optimizer(unittest.TestCase):
    def setUp(self):
        self.model = model_of()

    def distributed(self, lr=1.0, **options):
        return hvd.DistributedOptimizer(
            torch.optim.SGD(self.model.parameters(), lr=lr),
            named_parameters=self.model.named_parameters(),
            **options,
        )

    def assert_moved_by(self, before, gradients, factor=1.0):
        for parameter, start, gradient in zip(self.model.parameters(), before, gradients):
            torch.testing.assert_close(parameter.detach(), start - factor * gradient)

    def copies(self):
        return [parameter.detach().clone() for parameter in self.model.parameters()]

    def test_later_hooks_edit_the_local_gradient_before_one_exchange(self):
        optimizer = self.distributed()

        def clamp(parameter):
            parameter.grad.clamp_(-0.05, 0.05)

        parameters, nodes = list(self.model.parameters()), []
        for parameter in parameters[::2]:
            parameter.register_post_accumulate_grad_hook(clamp)
        for parameter in parameters[1::2]:
            nodes.append(torch.autograd.graph.get_gradient_edge(parameter).node)
            nodes[-1].register_hook(lambda *_, parameter=parameter: clamp(parameter))
        for step in 1, 2:
            before = self.copies()
            every = zip(*(gradients_of(self.model, rank) for rank in range(SIZE)))
            expected = [torch.stack(parts).clamp(-0.05, 0.05).mean(0) for parts in every]
            backward(self.model)
            optimizer.step()
            optimizer.zero_grad()
            self.assert_moved_by(before, expected)
            self.assertEqual(optimizer.statistics()["steps"], step)

    def test_steps_with_the_average(self):
        for options in (
            {},
            {"groups": 2},
            {"gradient_predivide_factor": 2.0},
            {"compression": hvd.Compression.spec("none")},
        ):
            with self.subTest(options):
                self.model = model_of()
                optimizer = self.distributed(**options)
                for _ in range(2):
                    before, expected = self.copies(), averages_of(self.model)
                    backward(self.model)
                    optimizer.step()
                    optimizer.zero_grad(set_to_none=True)
                    self.assert_moved_by(before, expected)

    def test_clipping_needs_no_synchronize(self):
        optimizer = self.distributed()
        before, expected = self.copies(), averages_of(self.model)
        norm = torch.stack([gradient.norm() for gradient in expected]).norm()
        backward(self.model)
        torch.testing.assert_close(
            torch.nn.utils.clip_grad_norm_(self.model.parameters(), 0.1), norm
        )
        with warnings.catch_warnings():
            warnings.simplefilter("error")
            optimizer.step()
        self.assert_moved_by(before, expected, 0.1 / (norm + 1e-6))

    def test_grad_scaler_needs_no_synchronize(self):
        optimizer = self.distributed()
        scaler = torch.amp.GradScaler("cpu", init_scale=1024.0)
        before, expected = self.copies(), averages_of(self.model)
        x, y = batch_of(RANK)
        scaler.scale(torch.nn.functional.mse_loss(self.model(x), y)).backward()
        scaler.step(optimizer)
        scaler.update()
        self.assert_moved_by(before, expected)
        optimizer.zero_grad()
        loss = self.model(x).sum() * (
            float("inf") if RANK == SIZE - 1 else 1.0
        )  # all ranks skip that step
        before = self.copies()
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
        self.assert_moved_by(before, before, 0.0)

    def test_compresses(self):
        optimizer = self.distributed(lr=0.1, compression=hvd.Compression.spec("topk:ratio=0.5+ef"))
        for _ in range(30):
            optimizer.zero_grad()
            backward(self.model)
            optimizer.step()
        for parameter in self.model.parameters():
            everywhere = hvd.allgather(parameter.detach()[None])
            self.assertTrue((everywhere == everywhere[0]).all())
        x, y = batch_of(RANK)
        losses = [
            hvd.allreduce(torch.nn.functional.mse_loss(model(x), y).detach())
            for model in (self.model, model_of())
        ]
        self.assertLess(losses[0], 0.8 * losses[1])

    def test_the_newest_optimizer_counts_and_takes_more_parameters(self):
        older = self.distributed()
        optimizer = hvd.DistributedOptimizer(torch.optim.SGD(self.model[0].parameters(), lr=1.0))
        optimizer.add_param_group({"params": self.model[2].parameters()})
        before, expected = self.copies(), averages_of(self.model)
        backward(self.model)
        optimizer.step()
        self.assert_moved_by(before, expected)
        del older

    def test_state_of_the_optimizer_is_that_of_the_root(self):
        def train(optimizer, model, steps):
            for _ in range(steps):
                optimizer.zero_grad()
                for parameter, gradient in zip(model.parameters(), averages_of(model)):
                    parameter.grad = gradient
                optimizer.step()

        for steps in (0, 2):  # a fresh one stays fresh: Adam counts its steps
            alone, models = model_of(), model_of(seed=RANK)
            ours, theirs = (
                torch.optim.Adam(model.parameters(), lr=0.1) for model in (models, alone)
            )
            if RANK == 0:
                train(ours, models, steps)
            train(theirs, alone, steps)
            hvd.broadcast_parameters(models.state_dict(), 0)
            hvd.broadcast_optimizer_state(ours, 0)
            train(ours, models, 2)
            train(theirs, alone, 2)
            for a, b in zip(models.parameters(), alone.parameters()):
                torch.testing.assert_close(a, b)

    def test_compressors_take_momentum_over(self):
        """Where little is left out, results are those of the optimizer's own momentum."""

        def train(spec, optimizer=torch.optim.SGD, **options):
            torch.manual_seed(0)
            model = torch.nn.Linear(60, 50)  # its bias is too small to be compressed
            optimizer = hvd.DistributedOptimizer(
                optimizer(model.parameters(), lr=0.1, weight_decay=0.1, **options),
                named_parameters=model.named_parameters(),
                compression=hvd.Compression.spec(spec),
            )
            x = torch.randn(8, 60, generator=torch.Generator().manual_seed(RANK))
            for _ in range(5):
                optimizer.zero_grad()
                model(x).square().mean().backward()
                optimizer.step()
            return [parameter.detach() for parameter in model.parameters()]

        torch.testing.assert_close(
            train("fp16+ef+momentum=0.9", momentum=0.9),
            train("none", momentum=0.9),
            atol=1e-4,
            rtol=1e-3,
        )
        with self.assertRaisesRegex(ValueError, "Adam"):
            train("topk+ef+momentum=0.9", torch.optim.Adam)

    def test_adasum(self):
        optimizer = self.distributed(op=hvd.Adasum)
        backward(self.model)
        optimizer.step()
        for parameter in self.model.parameters():
            everywhere = hvd.allgather(parameter.detach()[None])
            self.assertTrue((everywhere == everywhere[0]).all())


class Others(unittest.TestCase):
    def test_batch_norm_over_all_ranks(self):
        ranks = [
            torch.randn(3 + rank, 4, 2, generator=torch.Generator().manual_seed(rank))
            for rank in range(SIZE)
        ]
        ours, theirs = hvd.SyncBatchNorm(4), torch.nn.BatchNorm1d(4)
        mine, whole = ranks[RANK].clone().requires_grad_(), torch.cat(ranks).requires_grad_()
        result, expected = ours(mine), theirs(whole)
        begin = sum(map(len, ranks[:RANK]))
        torch.testing.assert_close(result, expected[begin : begin + len(mine)])
        torch.testing.assert_close(ours.running_var, theirs.running_var)
        (result**3).sum().backward()
        (expected**3).sum().backward()
        torch.testing.assert_close(
            mine.grad, whole.grad[begin : begin + len(mine)], atol=1e-5, rtol=1e-4
        )
        torch.testing.assert_close(
            hvd.allreduce(ours.weight.grad, op=hvd.Sum), theirs.weight.grad, atol=1e-4, rtol=1e-4
        )

    def test_timeline(self):
        os.environ["HOROVOD_TIMELINE"] = "DYNAMIC"
        with tempfile.TemporaryDirectory() as folder:
            hvd.start_timeline(f"{folder}/timeline.json")
            hvd.allreduce(torch.ones(3), name="seen")
            hvd.stop_timeline()
            if RANK == 0:
                with open(f"{folder}/timeline.json", encoding="utf-8") as file:
                    self.assertIn(
                        "allreduce.seen", [event["args"].get("name") for event in json.load(file)]
                    )

    def test_variables_are_not_ignored(self):
        from tersum.horovod import _environment

        os.environ.update(HOROVOD_FUSION_THRESHOLD="1000", HOROVOD_CYCLE_TIME="5")
        try:
            with self.assertWarnsRegex(UserWarning, "HOROVOD_CYCLE_TIME"):
                self.assertEqual(_environment.settings()["bucket_bytes"], 1000)
        finally:
            del os.environ["HOROVOD_FUSION_THRESHOLD"], os.environ["HOROVOD_CYCLE_TIME"]

    def test_starts_again(self):
        hvd.shutdown()
        with self.assertRaises(ValueError):
            hvd.rank()
        hvd.init()
        self.assertEqual(hvd.allreduce(torch.ones(1), op=hvd.Sum).item(), SIZE)


if __name__ == "__main__":
    unittest.main(verbosity=0 if RANK else 1)
