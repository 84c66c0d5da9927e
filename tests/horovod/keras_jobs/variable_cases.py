"""The cases of two ranks on two hosts, whose variables for compressors both name preset:lean."""

import horovod.keras as hvd
import keras
import numpy as np
import pytest
import tersum

hvd.init()
VALUES = [np.random.default_rng(rank).standard_normal(20_000, np.float32) for rank in range(2)]
OWN, TOTAL = VALUES[hvd.rank()], VALUES[0] + VALUES[1]


def error_of(result, exact=TOTAL):
    return np.linalg.norm(np.asarray(result) - exact) / np.linalg.norm(exact)


def test_large_sums_are_compressed_and_small_ones_are_not():
    assert 0.03 < error_of(hvd.allreduce(OWN, op=hvd.Sum)) < 0.2
    part = np.split(TOTAL, 2)[hvd.rank()]
    assert 0.03 < error_of(hvd.reducescatter(OWN, op=hvd.Sum), part) < 0.2
    assert error_of(hvd.allreduce(OWN[:16_000], op=hvd.Sum), TOTAL[:16_000]) == 0


def test_a_block_keeps_sums_exact():
    with tersum.exact_sums():
        assert error_of(hvd.allreduce(OWN, op=hvd.Sum)) == 0
        assert error_of(hvd.reducescatter(OWN, op=hvd.Sum), np.split(TOTAL, 2)[hvd.rank()]) == 0


@pytest.mark.skipif(keras.backend.backend() != "tensorflow", reason="it is about TensorFlow")
def test_in_a_graph_only_sums_and_their_gradients_are_compressed():
    import horovod.tensorflow as operations
    import tensorflow as tf

    @tf.function
    def gradients(x):
        with tf.GradientTape(persistent=True) as tape:
            tape.watch(x)
            with tersum.exact_sums():
                kept = operations.allreduce(x)
            results = operations.allreduce(x), operations.broadcast(x, 0), kept
        return [tape.gradient(result, x, 2 * x) for result in results]

    of_sum, of_broadcast, of_kept = gradients(tf.constant(OWN))
    assert 0.03 < error_of(of_sum) < 0.2 and error_of(of_kept) == 0
    assert hvd.rank() == 1 or error_of(of_broadcast) == 0


def test_the_compressor_overrules_fp16_with_one_line(caplog):
    for _ in range(2):
        optimizer = hvd.DistributedOptimizer(
            keras.optimizers.SGD(), compression=hvd.Compression.fp16
        )
        optimizer.apply([keras.ops.convert_to_tensor(OWN)], [keras.Variable(np.zeros_like(OWN))])
        counters = optimizer.statistics()
        assert counters["sent_bytes"] < counters["dense_bytes"] / 6
    assert caplog.text.count("TERSUM_COMPRESSOR overrides") == (hvd.rank() == 0)
