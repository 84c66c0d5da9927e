"""HSDP on four ranks."""

import tersum.torch as tt

from .common import TOPK, sgd, sharded
from .plain import _with_a_folder, _with_files


def hsdp(run):
    model = sharded((2, 2))
    tt.compress(model, TOPK)
    return _with_files(run, model, sgd(model))


def hsdp_folder(run):
    model = sharded((2, 2))
    tt.compress(model, TOPK)
    return _with_a_folder(run, model)
