"""The cases of two ranks whose TERSUM_COMPRESSOR names a spec with error feedback."""

import horovod.tensorflow as hvd
import numpy as np
import pytest
import tensorflow as tf

hvd.init()
FEEDBACK, LINE = "topk:ratio=0.05+ef", "continues without error feedback"
GRADIENT = np.random.default_rng(0).standard_normal(20_000, np.float32)


@pytest.mark.parametrize("is_named", [False, True])
def test_a_tape_keeps_state_only_for_a_spec_that_the_program_names(caplog, is_named):
    variable = tf.Variable(np.zeros_like(GRADIENT))
    compression = hvd.Compression.spec(FEEDBACK) if is_named else hvd.Compression.none
    for factor in 100, 1:  # The first result is never applied, as in SAM.
        with hvd.DistributedGradientTape(tf.GradientTape(), compression=compression) as tape:
            loss = tf.reduce_sum(variable * GRADIENT * factor)
        (result,) = tape.gradient(loss, [variable])
    error = np.linalg.norm(result.numpy() - GRADIENT) / np.linalg.norm(GRADIENT)
    assert error > 1 if is_named else error < 0.05
    assert caplog.text.count(LINE) == (hvd.rank() == 0 and not is_named)
