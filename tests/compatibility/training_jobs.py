"""Runs the programs of `trainings/`, many in one job.

usage: training_jobs.py RELEASE [JOB...]     records them into stored/trainings/RELEASE.zip

To record, that release's package and tests/harness must be on PYTHONPATH.
The frameworks must be installed.
"""

import ast
import dataclasses
import functools
import gc
import importlib
import os
import sys
import tempfile
import traceback
import zipfile
from pathlib import Path

import rank_processes
import torch
import torch.distributed as dist
from compatibility_support import HERE
from trainings.common import SIGN, TOPK, Run

FRAMEWORKS = ("accelerate", "deepspeed", "lightning", "transformers")
# Files that the frameworks write, and can resume without
NOT_KEPT = ("checkpoint-10/*", "rng_state*", "random_states*", "training_args.bin", "*.py")


@dataclasses.dataclass
class Job:
    module: str
    only: tuple = ()  # names of programs; by default all
    launcher: dict = dataclasses.field(default_factory=dict)  # its variables, if it is used
    auto: str = ""  # the value of TERSUM_AUTO, if that alone starts Tersum
    hosts: str = "ab"
    backend: object = "gloo"
    needs: tuple = ()
    is_exact: bool = True  # A resume gives the bits of an uninterrupted run.
    since: str = "f07fd35"  # the first archive that has it

    def programs(self):
        source = ast.parse((HERE / f"trainings/{self.module}.py").read_text())
        names = [node.name for node in source.body if isinstance(node, ast.FunctionDef)]
        if self.module == "frameworks":
            names = [name for name in names if name.endswith("_unchanged") == bool(self.launcher)]
        return list(self.only) or [name for name in names if not name.startswith("_")]

    def on_one_host(self, **changes):
        """There TERSUM_AUTO leaves a job on CPUs alone."""
        return dataclasses.replace(self, hosts="a" * len(self.hosts), **changes)


OVERLAP = {"TERSUM_COMPRESSOR": SIGN, "TERSUM_TORCH_OVERLAP": "1"}
FSDP = ("fsdp2", "fsdp2_lean_delta", "fsdp1", "fsdp1_lean_delta")
ZERO = ("zero2", "zero2_lean_delta", "zero3", "zero3_lean_delta")
WRAPPED = ("ddp_folder", "ddp_lean", "ddp_momentum", "fsdp2_folder", "diloco")
DELAYED = ("local_inside_a_delayed_round", "postlocal_inside_a_delayed_round")
LEAN = "preset:lean"
PICKLED = ("pickled", "pickled_with_its_wrapper")
ON_TWO_RANKS = ("rank_0_saves", *PICKLED, "fsdp2", "fsdp1")
SLOW_LINK = "1mbit"  # compression pays even for these models, and on a busy machine
_automatic = functools.partial(Job, "automatic", since="23f7a59e")
_in_frameworks = functools.partial(Job, "automatic_frameworks", needs=FRAMEWORKS, since="23f7a59e")
JOBS = {
    "plain": Job("plain"),
    "replicas_inside_hosts": Job("hybrid", hosts="aabb"),
    "replicas_across_hosts": Job("hybrid", ("hsdp_folder",), hosts="abcd"),
    "launcher": Job("launched", launcher={"TERSUM_COMPRESSOR": TOPK}),
    "launcher_overlap": Job("launched", ("rank_0_saves",), OVERLAP),
    "launcher_diloco": Job("synced"),
    "adapters": Job("frameworks", hosts="aa", needs=FRAMEWORKS),
    "launcher_frameworks": Job(
        "frameworks", launcher={"TERSUM_COMPRESSOR": TOPK}, hosts="aa", needs=FRAMEWORKS
    ),
    "jax": Job("with_jax", hosts="aa", backend=None, needs=("jax", "optax")),
    "elastic_residuals": Job("elastic_state", ("residuals",), backend=None, since="23b371c"),
    "elastic_rounds": Job("elastic_state", ("between_rounds",), backend=None, since="23b371c"),
    "elastic_shards": Job("elastic_state", ("shards_that_accumulate",), since="23b371c"),
    "reducers": Job("reducers", since="8793d78"),
    "reducers_on_two_by_two": Job("reducers", FSDP, hosts="aabb", since="8793d78"),
    "zero": Job("zero", needs=("deepspeed",), since="8793d78"),
    "zero_on_two_by_two": Job("zero", ZERO, hosts="aabb", needs=("deepspeed",), since="8793d78"),
    "wrapped": Job("wrapped", WRAPPED + DELAYED, since="9334523"),
    "pipeline_stages": Job("wrapped", ("fsdp2_in_pipeline_stages",), hosts="abcd", since="9334523"),
    "elastic_delay": Job("elastic_delay", backend=None, since="9334523"),
    "auto_lean": _automatic(ON_TWO_RANKS, auto=LEAN, is_exact=False),
    "auto_residuals": _automatic(ON_TWO_RANKS, auto=TOPK),
    "auto_lean_on_two_by_two": _automatic(("hsdp",), auto=LEAN, hosts="aabb", is_exact=False),
    "auto_residuals_on_two_by_two": _automatic(("hsdp", "fsdp2"), auto=TOPK, hosts="aabb"),
    "auto_left_alone": _automatic(PICKLED, auto=LEAN, hosts="aa"),
    "auto_frameworks_lean": _in_frameworks(auto=LEAN, is_exact=False),
    "auto_frameworks_residuals": _in_frameworks(auto=TOPK),
    "in_optimizers": Job("in_optimizers", since="2.0.0"),
    "mean_of_ranks": Job(
        "in_optimizers", ("rank_0_saves",), hosts="abc", is_exact=False, since="2.0.0"
    ),
    "demo": Job("plain", ("demo", "demo_all_ranks", "demo_folder"), since="2.1.0"),
    "in_folders": Job("in_folders", since="2.1.0"),
    "horovod": Job("in_optimizers", ("horovod_rank_0_saves",), since="2.1.0"),
    "after_a_doubt": Job("after_a_doubt", since="2.1.0"),
    "trainers_with_sync": Job(
        "frameworks",
        ("trainer_diloco", "lightning_trainer_diloco"),
        hosts="aa",
        needs=FRAMEWORKS,
        since="2.2.0",
    ),
    "main_job": _in_frameworks(("zero3", "trainer"), auto=LEAN, is_exact=False, since="2.2.0"),
}
# The archives before 2.2.0 have the noise of an earlier codec of lean. This file has the weights
# that their programs with lean reach from the same stored state with today's codec.
WEIGHTS_WITH_LEAN = HERE / "stored/trainings/lean_weights.pt"


def uses_old_lean(name, program):
    job = JOBS[name]
    has_lean = "lean" in program or (job.auto == LEAN and len(set(job.hosts)) > 1)
    return has_lean and job.since != "2.2.0"


def cases(with_frameworks):
    """(job, program). test_elastic_state.py has those of 23b371c."""
    return [
        (name, program)
        for name, job in JOBS.items()
        if bool(job.needs) == with_frameworks and job.since != "23b371c"
        for program in job.programs()
    ]


def cases_left_alone(with_frameworks):
    """(job, program) for the states with residuals that TERSUM_AUTO has saved."""
    return [(name, program) for name, program in cases(with_frameworks) if JOBS[name].auto == TOPK]


def _rank_main(rank, job, folder, resumes, old_numbers):
    if job.needs:
        os.environ.update(LOCAL_RANK=str(rank.rank), LOCAL_WORLD_SIZE=str(rank.size))
    if job.launcher:
        importlib.import_module("tersum.torch._launcher").install()
    if job.auto:
        importlib.import_module("tersum_auto").start()  # as `import torch` would
        dist.init_process_group(job.backend)
    module, results = importlib.import_module(f"trainings.{job.module}"), {}
    gc.freeze()
    for name in job.programs():
        (folder / name).mkdir(parents=True, exist_ok=True)
        try:
            run = Run(rank.rank, folder / name, resumes, old_numbers)
            results[name] = getattr(module, name)(run)
        except Exception:
            results[name] = traceback.format_exc()
        if dist.is_initialized():
            dist.barrier()
        gc.collect()
    return results


def run_job(job, folder, resumes, old_numbers):
    """For each program, the weights or the traceback of each rank."""
    variables = {"TERSUM_COMPRESS_MIN_BYTES": "512", "DS_ACCELERATOR": "cpu", **job.launcher}
    if job.module.startswith("elastic"):
        variables["TERSUM_SECRET"] = "of the test"
    if job.auto:
        variables["TERSUM_AUTO"] = job.auto
    if job.auto and len(set(job.hosts)) > 1:
        variables["TERSUM_EMULATE"] = SLOW_LINK
    results = rank_processes.run_ranks(
        _rank_main,
        *(job, folder, resumes, old_numbers),
        hosts=job.hosts,
        backend=None if job.auto else job.backend,
        environment=variables,
        timeout=600,
    )
    return {program: [own[program] for own in results] for program in job.programs()}


@functools.cache
def _resumed(commit, name, is_left_alone):
    job = JOBS[name].on_one_host() if is_left_alone else JOBS[name]
    with tempfile.TemporaryDirectory() as folder:
        with zipfile.ZipFile(HERE / f"stored/trainings/{commit}.zip") as archive:
            archive.extractall(folder)
        recorded = torch.load(Path(folder, name, "plain.pt" if is_left_alone else "weights.pt"))
        try:
            return run_job(job, Path(folder, name), True, {"follow": False}), recorded
        except AssertionError as error:  # once is enough
            return dict.fromkeys(recorded, [str(error)]), recorded


def check(commit, name, program, is_left_alone=False):
    """It resumes, and ends with the recorded weights. Lost state would move some by 0.01 or more.

    is_left_alone: It resumes on one host, and must go on as the program did without Tersum.
    """
    results, recorded = _resumed(commit, name, is_left_alone)
    errors = [result for result in results[program] if isinstance(result, str)]
    assert not errors, "\n".join(errors)
    expected = recorded[program]
    if uses_old_lean(name, program):
        for ours, theirs in zip(results[program], expected):
            assert (ours - theirs).norm() < 0.2 * theirs.norm()
        expected = torch.load(WEIGHTS_WITH_LEAN)[name, program]  # A lost step number shows here.
    torch.testing.assert_close(results[program], expected, rtol=1e-5, atol=1e-5)


def _weights(job, folder, resumes):
    results = run_job(job, folder, resumes, {})
    for weights in results.values():
        for result in weights:
            assert not isinstance(result, str), result
        if all(torch.equal(own, weights[0]) for own in weights):
            weights[1:] = [weights[0]] * (len(weights) - 1)  # stored once
    return results


def _record(job, folder):
    whole = _weights(job, folder, False)
    resumed = _weights(job, folder, True)
    if job.is_exact:
        torch.testing.assert_close(resumed, whole, rtol=0, atol=0)
    torch.save(resumed, folder / "weights.pt")
    if job.auto == TOPK:
        plain = _weights(job.on_one_host(auto=""), folder, True)
        for program, weights in whole.items():
            assert (plain[program][0] - weights[0]).abs().max() > 0.01, f"{program} is dense"
        torch.save(plain, folder / "plain.pt")


def _record_lean():
    weights = {}
    for name, program in cases(with_frameworks=False) + cases(with_frameworks=True):
        if uses_old_lean(name, program):
            weights[name, program] = _resumed(JOBS[name].since, name, False)[0][program]
            assert not isinstance(weights[name, program][0], str), weights[name, program][0]
    torch.save(weights, WEIGHTS_WITH_LEAN)


def main(commit, *names):
    needed = {package for name in names or JOBS for package in JOBS[name].needs}
    rank_processes.preload(*sorted(needed.intersection(FRAMEWORKS)))
    if "transformers" in needed:
        rank_processes.preload("transformers.trainer")
    if commit == "--lean":
        _record_lean()
        return
    with tempfile.TemporaryDirectory() as temporary:
        folder, path = Path(temporary), HERE / f"stored/trainings/{commit}.zip"
        if names and path.exists():  # Its other jobs stay.
            with zipfile.ZipFile(path) as archive:
                kept = [one for one in archive.namelist() if one.split("/")[0] not in names]
                archive.extractall(folder, kept)
        for name in names or JOBS:
            _record(JOBS[name], folder / name)
        with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED, compresslevel=9) as archive:
            for file in sorted(folder.rglob("*")):
                if file.is_file() and not any(map(file.match, NOT_KEPT)):
                    archive.write(file, file.relative_to(folder))


if __name__ == "__main__":
    main(*sys.argv[1:])
