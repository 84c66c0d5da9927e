"""A model that was distributed or synchronised is so again after loading, on two ranks."""

import os
import subprocess
import sys

import horovod.keras as hvd
import numpy as np
import pytest
from keras_support import (
    BATCH,
    IS_KERAS_3,
    RANK,
    assert_same_on_all_ranks,
    assert_trained_like,
    data,
    flat,
    keras,
    make_model,
    only_keras_3,
    only_new_keras,
    only_tensorflow,
    only_tf_keras,
)

SGD = keras.optimizers.SGD
FILES = ["model.keras", "model.h5", *["saved_model"] * (not IS_KERAS_3)]
LOADERS = {"horovod": hvd.load_model, "keras": keras.models.load_model}
both_loaders = pytest.mark.parametrize("load", LOADERS.values(), ids=LOADERS)


def train(model):
    model.train_on_batch(*(part[:BATCH] for part in data(RANK)))


def saved(model, folder, name="model.keras"):
    model.save(path := str(folder / name))
    return path


def synchronised():
    from horovod.tensorflow import SyncBatchNormalization

    return keras.Sequential([keras.Input((3,)), keras.Sequential([SyncBatchNormalization()])])


@only_tensorflow
@pytest.mark.parametrize("name", FILES)
def test_batch_normalization_is_synchronised_after_any_loading(name, tmp_path):
    model = synchronised()
    path = saved(model, tmp_path, name)
    copies = [load(path) for load in LOADERS.values()]
    for copy in [*copies, keras.models.model_from_json(model.to_json())]:
        copy(data(RANK)[0], training=True)
        assert_same_on_all_ranks(flat(copy))
        assert flat(copy).tobytes() != flat(model).tobytes()


@only_tensorflow
@pytest.mark.parametrize("name", FILES[:2])
def test_a_class_of_the_program_comes_before_horovods(name, tmp_path):
    class SyncBatchNormalization(keras.layers.BatchNormalization):
        pass

    path = saved(synchronised(), tmp_path, name)
    model = hvd.load_model(path, custom_objects={"SyncBatchNormalization": SyncBatchNormalization})
    assert type(model.layers[0].layers[0]) is SyncBatchNormalization


SERVING = """
import sys, numpy as np, {keras} as keras
for path in sys.argv[1:]:
    print(float(keras.models.load_model(path)(np.ones((1, 3)))[0, 0]))
assert "tersum" not in sys.modules
"""


@only_tf_keras
def test_the_older_formats_serve_without_tersum(tmp_path):
    model = synchronised()
    model.compile(hvd.DistributedOptimizer(SGD()), "mse")
    train(model)
    if RANK == 0:
        paths = [saved(model, tmp_path, name) for name in FILES[1:]]
        command = [sys.executable, "-c", SERVING.format(keras=keras.__name__), *paths]
        output = subprocess.check_output(command, env={**os.environ, "PYTHONPATH": ""}, text=True)
        expected = float(model(np.ones((1, 3)))[0, 0])
        assert list(map(float, output.split())) == pytest.approx([expected] * 2)
    hvd.allgather_object(None)


def test_horovods_loading_keeps_the_options_and_local_layers(tmp_path):
    model = make_model(width=4)
    options = {"op": hvd.Sum, "local_layers": model.layers[0]}
    model.compile(hvd.PartialDistributedOptimizer(SGD(0.1), **options), "mse")
    train(model)
    resumed = hvd.load_model(saved(model, tmp_path))
    train(resumed)
    train(model)
    assert flat(resumed).tobytes() == flat(model).tobytes()


def test_horovods_loading_distributes_a_plain_optimizer(tmp_path):
    model = make_model(width=4)
    model.compile(SGD(0.1), "mse")
    resumed = hvd.load_model(saved(model, tmp_path))
    train(resumed)
    assert_same_on_all_ranks(flat(resumed))


@both_loaders
def test_a_process_set_is_found_again(load, tmp_path):
    model, only_1 = make_model(width=4), hvd.add_process_set([1])
    model.compile(hvd.DistributedOptimizer(SGD(0.1), process_set=only_1), "mse")
    resumed = load(saved(model, tmp_path))
    assert resumed.optimizer.process_set.process_set_id == only_1.process_set_id
    hvd.remove_process_set(only_1)


@both_loaders
def test_a_model_may_be_loaded_before_the_job_starts(load, tmp_path):
    model = make_model(width=4)
    model.compile(hvd.DistributedOptimizer(SGD(0.1)), "mse")
    path = saved(model, tmp_path)
    hvd.shutdown()
    try:
        resumed = load(path)
    finally:
        hvd.init()
    train(resumed)
    assert_same_on_all_ranks(flat(resumed))


@keras.utils.register_keras_serializable("cases")
class Gan(keras.Model):
    """It saves its optimizers as Keras's guide does."""

    def compile(self, first, second):
        super().compile()
        self.first, self.others = first, [second]

    def get_compile_config(self):
        return {"parts": [keras.optimizers.serialize(one) for one in (self.first, *self.others)]}

    def compile_from_config(self, config):
        self.compile(*map(keras.optimizers.deserialize, config["parts"]))


@only_keras_3
@both_loaders
def test_each_optimizer_of_a_gan_is_distributed_again(load, tmp_path):
    model = Gan()
    model.built = True
    model.compile(*(hvd.DistributedOptimizer(SGD(1.0), op=op) for op in (hvd.Average, hvd.Sum)))
    resumed = load(saved(model, tmp_path))
    for optimizer, expected in (resumed.first, -1.5), (resumed.others[0], -3):
        variable = keras.Variable(0.0)
        optimizer.apply([variable + RANK + 1], [variable])
        assert variable.numpy() == expected


@keras.utils.register_keras_serializable("cases")
class Rivals(keras.Sequential):
    """It makes its own optimizers, which the program then wraps."""

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self.first, self.second = SGD(1.0), SGD(1.0)


@pytest.mark.parametrize("name", FILES)
def test_each_format_distributes_the_optimizers_in_a_models_attributes(name, tmp_path):
    model = Rivals([keras.Input((3,)), keras.layers.Dense(1)])
    model.first = hvd.DistributedOptimizer(model.first)
    model.second = hvd.DistributedOptimizer(model.second, op=hvd.Sum)
    objects = {"Rivals": Rivals}
    resumed = keras.models.load_model(saved(model, tmp_path, name), custom_objects=objects)
    kernel, bias = resumed.trainable_variables
    for optimizer, variable, expected in (resumed.first, kernel, 1.5), (resumed.second, bias, 3):
        variable.assign(0 * variable)
        optimizer.apply_gradients([(0 * variable + RANK + 1, variable)])
        assert (variable.numpy() == -expected).all()


@only_new_keras
def test_the_members_of_a_multioptimizer_are_distributed_again(tmp_path):
    model, members = make_model(width=4), [hvd.DistributedOptimizer(SGD(r)) for r in (0.1, 0.2)]
    by_name = keras.optimizers.OptimizerMap(members[0], {".*bias": members[1]})
    model.compile(keras.optimizers.MultiOptimizer(by_name), "mse", run_eagerly=True)
    train(model)
    resumed = keras.models.load_model(saved(model, tmp_path))
    train(resumed)
    train(model)
    assert_trained_like(resumed, model)
