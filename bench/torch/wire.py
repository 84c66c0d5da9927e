"""Sums of one tensor by Gloo, by Tersum's all-reduce and by gradient exchanges: call by call in turn, in one job.

    bench/netlab -H 4 -r 10gbit -m 1500 -- python3 bench/torch/wire.py
    bench/netlab -r 1gbit -- python3 bench/torch/wire.py --bytes 100000000 --compressors none qint:bits=4+ef

Times are medians of the slowest rank's. By default Tersum keeps a copy from which a failed call restores the tensor. Gloo does
not, and neither do the rows "may spoil" and "in place".
"""

import argparse
import time

import tersum
import torch
import torch.distributed as dist

REST = 0.01  # seconds before each call: an emulated link saves up a burst, and all shall find the same


def connect():
    ticket = [tersum.make_ticket() if dist.get_rank() == 0 else None]
    dist.broadcast_object_list(ticket)
    return tersum.Communicator(ticket=ticket[0])


def make_calls(communicator, tensor, compressors):
    array = tensor.numpy()

    def step_of(exchange):
        return lambda: (exchange.submit("gradient", array).wait(), exchange.commit())

    calls = {"gloo": lambda: dist.all_reduce(tensor), "all_reduce": lambda: communicator.all_reduce(array),
             "all_reduce, may spoil": lambda: communicator.all_reduce(array, may_spoil=True)}
    for spec in compressors:
        calls[f"exchange {spec}"] = step_of(tersum.GradientExchange(communicator, {"gradient": array}, spec, op="sum"))
    if "none" in compressors:
        calls["exchange none, in place"] = step_of(
            tersum.GradientExchange(communicator, {"gradient": array}, "none", op="sum", in_place=True))
    return calls


def measure(communicator, size, options):
    """{name: (ms on the clock, ms of processor time)}"""
    original = torch.randn(size // 4)
    tensor = original.clone()
    calls = make_calls(communicator, tensor, options.compressors)
    rounds = options.rounds * (10 if size < 10_000_000 else 1)
    times = torch.zeros(1 + rounds, len(calls), 2, dtype=torch.float64)
    for row in times:
        for cell, call in zip(row, calls.values()):
            tensor.copy_(original)
            time.sleep(REST)
            communicator.barrier()
            clock, processor = time.perf_counter(), time.process_time()
            call()
            cell[0], cell[1] = time.perf_counter() - clock, time.process_time() - processor
            communicator.barrier()
    dist.all_reduce(times, dist.ReduceOp.MAX)
    return dict(zip(calls, (1000 * times[1:].quantile(0.5, dim=0)).tolist()))


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--bytes", nargs="+", type=int, default=[1 << 16, 1 << 20, 100_000_000])
    parser.add_argument("--compressors", nargs="*", default=["none"])
    parser.add_argument("--rounds", type=int, default=9, help="timed calls of each kind (9); ten times as many below 10 MB")
    options = parser.parse_args()
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    with connect() as communicator:
        results = {size: measure(communicator, size, options) for size in options.bytes}
    if dist.get_rank() == 0:
        print("| bytes | | ms | processor, ms | against Gloo |\n|---|---|---|---|---|")
        for size, found in results.items():
            for name, (clock, processor) in found.items():
                print(f"| {size:,} | {name} | {clock:.2f} | {processor:.2f} | {found['gloo'][0] / clock:.2f} x as fast |")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
