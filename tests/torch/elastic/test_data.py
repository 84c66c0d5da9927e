"""The order of the samples that job.batches() hands out."""

from tersum.torch._elastic.data import Samples


def order(seed, epoch):
    return Samples(range(50), True, seed, list).request(epoch, list(range(50))).indices


def test_the_seed_and_the_epoch_decide_the_order():
    assert order(0, 1) == order(0, 1) and sorted(order(0, 1)) == list(range(50))
    assert order(0, 0) != order(0, 1) != order(1, 1)
