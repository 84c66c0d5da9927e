"""Compressed calls and pipelines fill any layout, and compress exactly the tensors they should."""

import pytest
import torch
import torch.distributed as dist
from rank_processes import run_ranks
from tersum.torch import _compressed, compress_pipeline
from tersum.torch._groups import backend_of

pytestmark = pytest.mark.long


def fill_layouts(me):
    backend, peer = backend_of(), 1 - me.rank
    for spec, dtype in ("fp16", torch.float32), ("none", torch.int16), ("none", torch.complex64):
        tables = [(torch.arange(6).view(2, 3) + 10 * rank).to(dtype) for rank in range(2)]
        if dtype.is_complex:
            tables = [(table * 1j).conj() for table in tables]
        gathered, received = torch.zeros(3, 4, dtype=dtype).t(), torch.zeros(2, 3, dtype=dtype).t()
        works = [
            _compressed.compressed_all_gather(backend, gathered, tables[me.rank], spec),
            _compressed.compressed_send(backend, tables[me.rank].t(), peer, spec),
            _compressed.compressed_receive(backend, received, peer, spec),
        ]
        assert all(work.wait() for work in works)
        assert torch.equal(gathered, torch.cat(tables)) and torch.equal(received, tables[peer].t())
    with pytest.raises(ValueError, match="4 elements of torch.float16, but needs 4 of torch.bf"):
        _compressed.compressed_all_gather(
            backend, torch.zeros(4).half(), torch.zeros(2).bfloat16(), "none"
        )
    with pytest.raises(ValueError, match="not torch.float64"):
        _compressed.compressed_bytes("fp16", torch.zeros(4).double())
    dist.barrier()


def test_strided_and_conjugated_tensors_arrive():
    run_ranks(fill_layouts, backend="gloo")


class Stage:
    """Sends tensors of 4 KiB and of a little less to the other of two stages."""

    group, num_stages = None, 2

    def __init__(self, index):
        self.stage_index = index
        self.tensors = [torch.full([count], 0.1) for count in (1024, 1023)]

    def get_fwd_send_ops(self):
        return [dist.P2POp(dist.isend, one, 1 - self.stage_index) for one in self.tensors]

    def get_fwd_recv_ops(self):
        return [dist.P2POp(dist.irecv, one * 0, 1 - self.stage_index) for one in self.tensors]

    def forward_one_chunk(self):
        return self.tensors

    get_bwd_send_ops, get_bwd_recv_ops = get_fwd_send_ops, get_fwd_recv_ops

    def exchange(self):
        """Returns a value of each tensor that has arrived."""
        if self.stage_index == 0:
            ops = self.get_fwd_send_ops() + self.get_bwd_recv_ops()
        else:
            ops = self.get_fwd_recv_ops() + self.get_bwd_send_ops()
        for op in ops:
            start = op.group.send if op.op is dist.isend else op.group.recv
            start([op.tensor], op.peer, op.tag).wait()
        return [op.tensor[-1].item() for op in ops if op.op is dist.irecv]


def pass_between_stages(me):
    stage, apart = Stage(me.rank), Stage(me.rank)
    exact, rounded = torch.tensor(0.1).item(), torch.tensor(0.1).half().item()
    first = compress_pipeline(stage, "fp16")
    assert stage.exchange() == [rounded, exact]
    first.remove()
    assert stage.exchange() == [exact, exact]
    second = compress_pipeline(stage, "fp16", only=lambda tensor: len(tensor) < 1024)
    first.remove()
    assert stage.exchange() == [exact, rounded]
    for handle, whole, halved in (first, 4092, 4096), (second, 4096, 4092):
        sent = pytest.approx(whole + halved / 2, abs=32)
        counters = {"sent_bytes": sent, "dense_bytes": 8188, "bypassed_bytes": whole}
        assert handle.statistics() == counters, handle.statistics()
    apart.group = dist.new_group()
    with pytest.raises(ValueError, match="different process groups"):
        compress_pipeline([Stage(me.rank), apart], "fp16")
    with pytest.raises(ValueError, match="compressed already"):
        compress_pipeline([Stage(me.rank), stage], "fp16")
    for stages, words in ([], "an empty list"), ([apart, 7], "Stage, int"):
        with pytest.raises(TypeError, match=f"not {words}$"):
            compress_pipeline(stages, "fp16")


def test_a_pipeline_compresses_both_directions_from_4_kib_until_it_is_removed():
    run_ranks(pass_between_stages, backend="gloo")
