"""Tests for train.py: what training scripts do beside forward, backward and step."""

import copy
import io

from trainer import Net, Trainer


class Habits(Trainer):
    def overlapped_as_plain(self, habit, make=None):
        """Six steps of habit(model, optimizer, loss) give the same with overlap(), and so does what it returns."""
        torch, results = self.torch, []
        for overlapped in (False, True):
            model = self.ddp(make and make())
            self.tersum.compress(model)
            optimizer = self.sgd(model, momentum=0.9)
            if overlapped:
                self.tersum.overlap(optimizer, model)
            seen = []
            for x, y in self.data(6):
                optimizer.zero_grad()
                seen.append(habit(model, optimizer, torch.nn.functional.cross_entropy(model(x), y)))
            results.append(torch.cat([self.weights(model), *(one for one in seen if one is not None)]))
        assert torch.equal(*results), habit

    def test_overlap_waits_for_whoever_reads(self):
        torch = self.torch

        def plain(_, optimizer, loss):
            loss.backward()
            optimizer.step()

        def pickled(model):
            file = io.BytesIO()
            torch.save(model, file)
            return torch.load(io.BytesIO(file.getvalue()), weights_only=False)

        def inferred(model):
            with torch.inference_mode():
                return model.module(torch.ones(1, 50, device=self.device)).flatten()

        def rolled_back(model):
            model.module.load_state_dict(Net.make(torch).state_dict())

        for read in (lambda model: torch.cat([p.data.flatten() for p in model.parameters()]),
                     lambda model: self.weights(copy.deepcopy(model.module)), lambda model: self.weights(copy.deepcopy(model)),
                     inferred, rolled_back):
            self.overlapped_as_plain(lambda model, *rest, read=read: plain(model, *rest) or read(model))
        self.overlapped_as_plain(lambda model, *rest: plain(model, *rest) or self.weights(pickled(model)),
                                 lambda: torch.nn.Sequential(Net.make(torch).first))

        def clipped(model, optimizer, loss):
            loss.backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 0.01)
            optimizer.step()

        def scaled(_, optimizer, loss):
            scaler = torch.amp.GradScaler(self.device.type)
            scaler.scale(loss).backward()
            scaler.step(optimizer)

        def twice(model, optimizer, loss):
            loss.backward(retain_graph=True)
            plain(model, optimizer, loss)
            model.zero_grad()

        def borrower():
            model = Net.make(torch)
            forward = model.forward
            model.forward = lambda x: forward(x + model.last.weight.sum())
            return model

        self.overlapped_as_plain(clipped)
        self.overlapped_as_plain(scaled)
        self.overlapped_as_plain(twice)
        self.overlapped_as_plain(plain, borrower)
        self.overlapped_as_plain(plain, lambda: torch.compile(torch.nn.Sequential(Net.make(torch).first), backend="eager", fullgraph=True))

    def test_overlap_does_not_wait_for_shapes(self):
        model = self.ddp()
        optimizer = self.tersum.overlap(self.sgd(model), model)
        self.train(model, optimizer, 2)
        optimizer.zero_grad()
        model.zero_grad()
        assert all(p.device == self.device and p.numel() == p.shape.numel() for p in model.parameters())
        assert len(optimizer.overlap.works) == 8
        optimizer.finish()
        assert all(type(p) is self.torch.nn.Parameter for p in model.parameters())

    def test_closures(self):
        torch = self.torch
        model, reference = Net.make(torch).to(self.device), self.ddp()
        optimizer = self.sgd(model)
        self.tersum.sync(model, optimizer, "bsp")

        def closure():
            model.zero_grad()
            loss = torch.nn.functional.cross_entropy(model(x), y)
            loss.backward()
            return loss

        for step, (x, y) in enumerate(self.data(4)):
            assert (optimizer.step(closure) if step % 2 else optimizer.step(closure=closure)) > 0
        self.train(reference, self.sgd(reference), 4)
        assert torch.allclose(self.weights(model), self.weights(reference), atol=1e-6)
        optimizer = torch.optim.LBFGS(model.parameters())
        self.tersum.sync(model, optimizer, "bsp")
        with self.refused("LBFGS", "closure"):
            optimizer.step(closure)

    def test_frozen_parameters(self):
        model = Net.make(self.torch).to(self.device)
        model.first.requires_grad_(False).weight.add_(self.rank)
        optimizer = self.sgd(model, weight_decay=0.1)
        self.tersum.sync(model, optimizer, "bsp")
        before = model.last.requires_grad_(False).weight.clone()
        self.train(model, optimizer, 2)
        self.same_on_all_ranks(model)
        assert self.torch.equal(model.last.weight, before)
        model.first.requires_grad_(True)
        frozen = model.first.weight.clone()
        self.train(model, optimizer, 1)
        self.same_on_all_ranks(model)
        assert not self.torch.equal(model.first.weight, frozen)
