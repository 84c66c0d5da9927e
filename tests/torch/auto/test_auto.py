"""TERSUM_AUTO: where it starts, what it chooses, and what it says."""

import functools
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import tersum_auto
from launching import launch
from places import PROGRAMS
from ports import free_port
from tersum.torch._attach.estimates.choices import Choices, Facts, best_of, offers
from tersum.torch._attach.sizes import GradientSizes, WeightSizes
from tersum.torch._trial import CHANGED, GATHER, REDUCE, UNCHANGED

pytestmark = pytest.mark.long(variants=True)

PLAIN, LEAN, SLOW = PROGRAMS / "plain.py", "preset:lean", "100mbit"
LOSSLESS = "TERSUM_TORCH_WEIGHTS=delta TERSUM_TORCH_ACCUMULATION=none"


@pytest.fixture
def train(tmp_path):
    return functools.partial(launch, PLAIN, tmp_path)


def chosen(output):
    """The variables that the first lines name, as launch() takes them."""
    words = shlex.split(re.search(r"to repeat this run: (.*)", output)[1])
    return {n.removeprefix("TERSUM_").lower(): v for n, v in (w.split("=", 1) for w in words)}


def python(*words, **variables):
    command = [sys.executable, *map(str, words)]
    options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    return subprocess.Popen(command, env={**os.environ, **variables}, **options)


def two_ranks(folder, first, second):
    """The output and status of two new processes, each with variables of its own."""
    job = {"WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
    job.update(TERSUM_EMULATE=SLOW, TERSUM_JOIN_TIMEOUT_MS="3000")
    ranks = [
        python(PLAIN, folder, "ddp", RANK=str(rank), **job, **own)
        for rank, own in enumerate([first, second])
    ]
    return [(one.communicate(timeout=150)[0], one.returncode) for one in ranks]


@pytest.fixture
def without_library(tmp_path):
    """A PYTHONPATH with a copy of the package that has no library."""
    built = Path(tersum_auto.__file__).parents[1]
    ignored = shutil.ignore_patterns("lib", "bin", "include", "data", "__pycache__")
    shutil.copytree(built, tmp_path / "broken", ignore=ignored)
    return str(tmp_path / "broken")


def test_without_the_variable_pytorch_loads_one_module_that_needs_no_library(without_library):
    program = "import sys, torch; print(*(name for name in sys.modules if 'tersum' in name))"
    assert python("-c", program, PYTHONPATH=without_library).communicate()[0] == "tersum_auto\n"


@pytest.mark.long
def test_a_process_without_peers_does_not_load_tersum():
    program = """if True:
        import os, sys, torch, torch.distributed as dist
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
        model(torch.ones(4)).sum().backward()
        print("tersum" in sys.modules, "TERSUM_COMPRESSOR" in os.environ)
    """
    output = python("-c", program, TERSUM_AUTO=LEAN).communicate()[0]
    assert re.sub(r"\[Gloo\].*\n", "", output) == "False False\n"  # Older releases print that.


@pytest.mark.long
def test_a_broken_install_ends_the_job_and_both_ranks_say_why(tmp_path, without_library):
    auto = {"TERSUM_AUTO": LEAN}
    ranks = two_ranks(tmp_path, auto, {**auto, "PYTHONPATH": without_library})
    assert "TERSUM_AUTO is set, but Tersum cannot be loaded" in ranks[1][0]
    assert all(status and "step 0" not in output for output, status in ranks)


def test_a_worker_without_the_variable_is_named_before_the_first_step(tmp_path):
    (output, status), _ = two_ranks(tmp_path, {"TERSUM_AUTO": LEAN}, {})
    assert "rank 1 started without Tersum's patches: install Tersum on all hosts, and set" in output
    assert status and "step 0" not in output


@pytest.mark.long
def test_ranks_with_different_specs_name_the_variable(tmp_path):
    for output, status in two_ranks(tmp_path, {"TERSUM_AUTO": LEAN}, {"TERSUM_AUTO": "none"}):
        assert status and "set it alike on all hosts" in output


@pytest.mark.long
def test_a_child_process_is_not_warned_of_the_compressor_that_it_has_inherited(tmp_path):
    program = tmp_path / "parent.py"
    program.write_text(
        f"import runpy, subprocess, sys\nrunpy.run_path({json.dumps(str(PLAIN))})\n"
        "subprocess.run([sys.executable, '-c', 'import tersum.torch'], check=True)"
    )
    assert "no model uses it" not in launch(program, tmp_path, "ddp", auto=LEAN).output


def test_the_programs_own_call_gets_the_spec_as_its_default(tmp_path):
    program = tmp_path / "own.py"
    program.write_text(
        "import sys, small_gpt, torch, tersum.torch\n"
        "torch.distributed.init_process_group('gloo')\n"
        "model = torch.nn.parallel.DistributedDataParallel(small_gpt.SmallGpt())\n"
        "reducer = tersum.torch.compress(model)\nmodel(small_gpt.batch(0)).backward()\n"
        "small_gpt.write_result(sys.argv[1], model, **reducer.statistics())"
    )
    result = launch(program, tmp_path, auto=LEAN)
    assert result.first["sent_bytes"] < result.first["dense_bytes"] / 6
    assert result.output.count("the program has already set up Tersum for it") == 1


@pytest.mark.long
def test_a_driver_of_ray_hears_that_workers_do_not_inherit_the_variable(tmp_path):
    (tmp_path / "ray/train").mkdir(parents=True)
    (tmp_path / "ray/train/torch.py").write_text("import torch\nclass TorchTrainer: fit = repr")
    (tmp_path / "ray/__init__.py").write_text(
        "import types\nvariables = {}\nis_initialized = lambda: True\n"
        "get_runtime_context = lambda: types.SimpleNamespace(runtime_env={'env_vars': variables})"
    )
    (tmp_path / "driver.py").write_text(
        "import torch, ray.train.torch\nray.train.torch.TorchTrainer().fit()\n"
        "ray.variables['TERSUM_AUTO'] = 'none'\nray.train.torch.TorchTrainer().fit()"
    )
    output = python(tmp_path / "driver.py", TERSUM_AUTO=LEAN).communicate()[0]
    assert output.count("do not inherit it") == 1 and "Error" not in output


@pytest.mark.everyday
@pytest.mark.parametrize("kind", ["ddp", "fsdp2", "manual"])
@pytest.mark.parametrize("spec", ["preset:laen", "1"])
def test_a_bad_spec_is_an_error_before_the_first_step(train, capsys, kind, spec):
    with pytest.raises(AssertionError, match=f"TERSUM_AUTO.*{spec}.*takes a compressor spec"):
        train(kind, auto=spec)
    assert "step 0" not in capsys.readouterr().out


@pytest.mark.long
@pytest.mark.everyday(only=["ddp-ab", "fsdp2-aabb"])
@pytest.mark.parametrize(("kind", "hosts"), [("ddp", "ab"), ("fsdp1", "ab"), ("fsdp2", "aabb")])
def test_the_named_variables_repeat_the_run_under_the_launcher(train, kind, hosts):
    result = train(kind, hosts=hosts, auto=LEAN, emulate=SLOW)
    assert f"run: TERSUM_COMPRESSOR={LEAN}{f' {LOSSLESS}' * (kind != 'ddp')}\n" in result.output
    again = train(kind, hosts=hosts, emulate=SLOW, **chosen(result.output))
    assert again.hashes == result.hashes
    assert "Warning" not in result.output and "bits each, lossy" in result.output


@pytest.mark.everyday(only=["fsdp2"])
@pytest.mark.parametrize("kind", ["fsdp1", "fsdp2"])
def test_with_none_nothing_is_lossy(train, kind):
    result = train(kind, auto="none", emulate=SLOW, torch_weights="delta")
    assert f"=none {LOSSLESS}\n" in result.output and "lossy" not in result.output
    assert "has kept your TERSUM_TORCH_WEIGHTS" in result.output
    assert result.hashes == train(kind, plain=True).hashes


@pytest.mark.long
def test_the_users_variables_win(train):
    output = train("fsdp2", auto=LEAN, emulate=SLOW, compressor="bf16", torch_weights="none").output
    assert chosen(output) == dict(
        compressor="bf16", torch_weights="none", torch_accumulation="none"
    )
    assert "takes over" in train("ddp", auto=LEAN, compressor=LEAN).output  # even on one host


@pytest.mark.long
def test_shards_inside_hosts_get_no_delta(train):
    output = train("hsdp", hosts="aabb", auto=LEAN, emulate=SLOW).output
    assert chosen(output) == dict(compressor=LEAN, torch_weights="none", torch_accumulation="none")


@pytest.mark.everyday(only=["words0"])
@pytest.mark.parametrize("words", [["ddp"], ["ddp", "--hook", "bf16"], ["fsdp2", "--teacher"]])
def test_a_job_on_one_host_stays_as_it_is(train, words):
    result = train(*words, auto=LEAN)
    assert result.hashes == train(*words, plain=True).hashes
    assert result.output.count("tersum: leaves") == 1
    assert f"shared memory\ntersum:   add TERSUM_COMPRESSOR={LEAN} to compress" in result.output


def test_a_hook_of_pytorch_is_replaced_and_the_programs_own_is_kept(train):
    replaced = train("ddp", "--hook", "bf16", auto=LEAN, emulate=SLOW)
    assert replaced.hashes == train("ddp", auto=LEAN, emulate=SLOW).hashes
    assert replaced.output.count("replaces the program's hook bf16_compress_hook") == 1
    kept = train("ddp", "--hook", "own", auto=LEAN, emulate=SLOW).output
    assert kept.index("uncompressed, because DDP has the communication hook") < kept.index("step 0")


def test_a_hook_that_may_send_less_than_tersum_is_kept(train):
    result = train("ddp", "--hook", "powersgd", auto=LEAN, emulate=SLOW)
    assert "uncompressed, because DDP has the communication hook" in result.output
    assert result.hashes == train("ddp", "--hook", "powersgd", plain=True).hashes


@pytest.mark.long
def test_a_teacher_sends_its_weights_once(train):
    output = train("fsdp2", "--teacher", auto=LEAN, emulate=SLOW).output
    assert re.search("takes over the weights of .* with delta", output)


@pytest.mark.parametrize("start", [{"auto": LEAN}, {"compressor": LEAN}], ids=["auto", "launcher"])
@pytest.mark.parametrize("kind", ["manual", "by-hand"])
def test_a_job_that_averages_by_itself_hears_of_it_in_its_first_steps(train, kind, start):
    output = train(kind, **start).output
    assert output.count("this job is not compressed") == 1
    assert output.index("this job is not compressed") < output.index("step 2")


@pytest.mark.long
def test_an_optimizer_that_is_older_than_the_process_group_resumes(train):
    job = functools.partial(train, "ddp", emulate=SLOW)
    for preset in LEAN, "preset:small":
        whole = job(auto=preset)
        assert job("--resume", auto=preset).hashes == whole.hashes


def test_all_calls_go_through_tersum_if_the_user_asks_for_that(train):
    output = train("ddp", auto=LEAN, emulate=SLOW, torch_all_calls="1").output
    assert "all other collectives use tersum" in output


def facts_of(gbit, backend_gbit=None, passes=1, has_replicas=False, ranks=16, work=1e-11):
    """8 B parameters in bf16 on two hosts. Tersum needs `work` seconds of computing for a byte."""
    gradients = GradientSizes(8 * 10**9, 16 * 10**9, True, True, tensors=300)
    weights = WeightSizes(16 * 10**9, 16 * 10**9, 2, 2, [], has_replicas)
    ours, ring = 8e-9 / gbit / 2, 8e-9 / (backend_gbit or gbit) * (ranks - 1) / ranks
    shares = {"none": 1, LEAN: 0.27, CHANGED: 0.2, UNCHANGED: 0}
    seconds = {way: share * ours + work for way, share in shares.items()}
    seconds.update({REDUCE: ring, GATHER: ring})
    return Facts(2, ranks, gradients, weights, passes, ranks // 2, seconds=seconds)


def with_slow_gradients(facts):
    slow = 2 * facts.seconds[REDUCE]
    return facts._replace(seconds={**facts.seconds, "none": slow, LEAN: slow})


def replicated(facts):
    return facts._replace(weights=None)


@pytest.mark.everyday
@pytest.mark.parametrize(
    ("facts", "spec", "expected"),
    [
        (facts_of(10), LEAN, (LEAN, "delta", "none")),
        (facts_of(10, passes=4), LEAN, (LEAN, "delta", "local")),
        (facts_of(25, ranks=2), LEAN, (LEAN, "delta", "none")),
        (facts_of(50, passes=4, ranks=2), LEAN, (LEAN, "delta", "none")),  # PCIe is slower
        (facts_of(10, passes=4), "none", ("none", "delta", "local")),
        (facts_of(10, passes=4, has_replicas=True), LEAN, (LEAN, "delta", "none")),
        (facts_of(25, backend_gbit=3200), LEAN, ("none", "none", "none")),
        (facts_of(1, backend_gbit=100), LEAN, ("none", "none", "none")),  # a management port
        (facts_of(90, backend_gbit=100), LEAN, (LEAN, "delta", "none")),  # RoCE for eight GPUs
        (with_slow_gradients(facts_of(10)), LEAN, ("backend", "delta", "none")),
        # Tersum would take 85 % and 70 % of the backend's time.
        (replicated(facts_of(10, ranks=2, work=2.3e-10)), LEAN, ("none", "none", "none")),
        (replicated(facts_of(10, ranks=2, work=1.7e-10)), LEAN, (LEAN, "none", "none")),
    ],
)
def test_the_choice_follows_the_trial_and_the_model(facts, spec, expected):
    assert best_of(facts, offers(facts, spec, Choices())) == expected
    given = Choices(weights="qint:bits=8")
    assert best_of(facts, offers(facts, spec, given)).weights == "qint:bits=8"


def _with_little_host_memory(folder):
    program = folder / "little.py"
    program.write_text(
        "import os, runpy\nfrom tersum.torch._attach.driver import survey\n"
        "survey.get = lambda *_: 1000 if os.environ['RANK'] == '1' else 10**12\n"
        f"runpy.run_path({json.dumps(str(PLAIN))})"
    )
    return program


@pytest.mark.long
def test_one_host_without_room_rules_delta_out_for_all(tmp_path):
    program = _with_little_host_memory(tmp_path)
    output = launch(program, tmp_path, "fsdp2", auto=LEAN, emulate=SLOW).output
    assert chosen(output)["torch_weights"] == "none"
    assert re.search(r"WEIGHTS=delta would need \S+ kB of memory per host, but only 1.0 kB", output)
