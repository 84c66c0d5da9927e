"""Makes the most of 20 minutes on a real GPU, with the build: scripts/gpu.sh --quick [directory]

What shows that Tersum is right comes first: the main job from this build, the kernels against the
CPU's bits, and the users' programs of tests/card. Only then come the times, on two emulated hosts.
They begin with steps with every compressor, and through Horovod's interface.
Three plain jobs then show what TERSUM_AUTO chooses on fast links.
A model of 1.1 B parameters follows, with the variable and with NCCL: LoRA under ZeRO 3, replicas,
PyTorch's hooks, and after some probes many other ways. Then come the loss at a real batch size, a
model of 8 B, a profile of the row that is furthest from its computing, tests and other benchmarks.
Each step has a time limit and a log. quick.md in the directory is written anew after every step.

All of it takes longer than one run. A later run with the same directory leaves out the stages that
have passed, and --only chooses parts.

It needs nvcc, the packages of scripts/setup.sh, and pytest, PyTorch, transformers, accelerate,
peft, deepspeed, lightning, torchvision and keras in python3. The main job takes its pretrained
model from the hub or its cache, and else has random weights. The limits suit 16 cores.
With fewer, give more --minutes.
"""

from __future__ import annotations

import argparse
import functools
import os
import re
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from quick_steps import ROOT, Run, Step

sys.path.append(str(ROOT / "scripts/demo"))
import comparison  # noqa: E402
import main_job  # noqa: E402

PYTHON = (sys.executable, "-B")
# Arguments of the example for each way of training.
TRAININGS = {
    "dense": ("--compressors", "none", "--no-overlap"),
    "small": ("--compressors", "preset:small", "--no-overlap"),
    "overlap": ("--compressors", "preset:small"),
    "lean": ("--compressors", "preset:lean"),  # beside NCCL; on CPUs beside Gloo
}
# NCCL refuses two ranks of a host on one GPU, so it is told of the emulated hosts.
FOR_NCCL = (
    "sh",
    "-c",
    'NCCL_HOSTID=$TERSUM_HOST_ID NCCL_SOCKET_IFNAME=$TERSUM_INTERFACE NCCL_NET=Socket exec "$@"',
    "sh",
)
PARTS = """
    main bits card compressors horovod keras choices lora replicas hooks probes llm loss large
    profile first overlap trainer kernels train check tests
""".split()
LLM, AUTO = "bench/torch/llm.py", "preset:lean"
RATES = "10gbit", "25gbit", "none"
WAYS = "fsdp", "fsdp/lora", "fsdp/4", "fsdp/moe", "ddp", "zero2", "zero3"
LARGE = ("--size", "8", "--batch", "2"), ("fsdp/bf16/recompute", "fsdp/bf16/recompute/lora")
# On these links the variable must choose both the compressor and delta.
CHOICES = (("25gbit", *LARGE[0], LARGE[1][0]), ("none", "fsdp"), ("10gbit", "zero2"))
# The ways that a part times at the first rate, with the variable and with NCCL. DeepSpeed's own
# second step with LoRA is slow, so allow 150 s for that run.
ZERO_LORA, LAYOUTS = "--timeout 200 zero3/lora", "fsdp ddp hsdp fsdp/4 ddp/4 hsdp/4"
RIVALS = {
    "lora": ([ZERO_LORA], [ZERO_LORA, "ddp/lora", "fsdp/lora/alone ddp/lora/alone"]),
    "replicas": ([LAYOUTS], [f"--warmup 2 --steps 3 {LAYOUTS}", "fsdp/alone fsdp/4/alone"]),
    "hooks": (["ddp/fp32"], ["ddp/fp32 ddp/fp32/bf16hook ddp/fp32/powersgd", "ddp/fp32/alone"]),
}
# The commands of bench/steps for each part, and those that make them small for a trial on CPUs.
STEPS = {
    "compressors": (["every_compressor.py"], ["every_compressor.py --model tiny lean topk+ef"]),
    "horovod": (
        ["horovod_gpu.py bert", "horovod_gpu.py resnet50", "horovod_gpu.py calls"],
        ["horovod_gpu.py tiny"],
    ),
    "keras": (["keras_gpu.py"], ["keras_gpu.py --width 64"]),
}
FIRST_TESTS = [
    f"tests/torch/gpu/test_{name}.py" for name in ("few_bits", "on_one_card", "several_streams")
]
LOSSES = {
    "adamw": ("none", "none/2", "preset:lean", "preset:tune"),
    "muon": ("none", "none/2", "none/70%", "preset:lean", "preset:muon"),
}
LOSS_TOLERANCE = 0.01
TEST_PROGRAMS = {
    "src_device_specs_test": "tests/src",
    "cuda_test": "tests/cuda",
    "src_device_test": "tests/src",
}
SHARDS = 3
# Filters of GoogleTest. The first has the tests that compare kernels with the CPU. Those of the
# second read or take the free memory of the whole card.
BITS = "*DeviceSpec*:*DeviceSparse*:DeviceCommonState*:*DeviceLean*:*CompressorBytes*:*/DeviceSums*"
ALONE = "*LeaveNoMemoryTaken*:*MemoryDoesNotGrow*:DeviceResiduals.*:*FullGpu*"


def build(run: Run, folder: Path) -> bool:
    """Builds the library and, beside it, the C++ part of tersum.torch."""
    options = ["-DCMAKE_BUILD_TYPE=Release", "-DTERSUM_CUDA=ON", "-DTERSUM_EXAMPLES=OFF"]
    options.append("-DTERSUM_BENCH=ON")
    options.append(f"-DTERSUM_TORCH_PYTHON={sys.executable}")
    if not run.finish(run.start("tools", 0.1, "scripts/setup.sh", "tools")):
        return False
    if not run.finish(run.start("configure", 0.1, "cmake", "-B", folder, "-GNinja", *options, ".")):
        return False
    # The module is compiled before the library exists, and linked again afterwards.
    library, builder = folder / "src/libtersum.so", folder / "python/tersum/torch/_build.py"
    ahead = None
    if not library.exists():
        library.unlink(missing_ok=True)
        library.touch()
        code = "import runpy, sys; runpy.run_path(sys.argv[1])['build']()"
        ahead = run.start("compile_ahead", 0.6, *PYTHON, "-c", code, builder)
    targets = ("--target", "tersum", "tersum-info", "tersum-plan", "changes_cuda")
    built = run.finish(run.start("build", 0.9, "cmake", "--build", folder, *targets))
    if ahead is not None:
        ahead.wait()
        for module in Path(os.environ["TORCH_EXTENSIONS_DIR"]).glob("*/*.so"):
            module.unlink()
        if not library.is_symlink():
            library.unlink()
    return built


def final_loss(step: Step) -> float | None:
    found = re.findall(r"in the end (\d+\.\d+)", step.output())
    return float(found[-1]) if found and step.wait() else None


def two_hosts(run: Run, rate: str = "none") -> tuple[object, ...]:
    """What starts a command as the ranks of two emulated hosts."""
    hosts: tuple[object, ...] = (ROOT / "bench/netlab", "-M", "-r", rate, "--")
    if not run.start("namespaces", 0.02, *hosts, "true").wait():
        run.sections.append("Network namespaces are not available: the ranks train over loopback.")
        hosts = (ROOT / "bench/loopback", "--")
    return (*hosts, *FOR_NCCL)


def keep_table(run: Run, step: Step, title: str) -> None:
    """Waits for a step, and copies the table that it has printed into the summary."""
    run.finish(step)
    rows = [line for line in step.output().splitlines() if line.startswith(("|", "# 2 "))]
    run.sections.append(f"## {title}\n\n" + "\n".join(rows).replace("# 2 ", "2 ", 1))
    run.save()


def run_main_job(run: Run, device: str) -> None:
    """Fine-tunes under fully_shard() without and with the variable, and judges as the demo does."""
    model, mbit = main_job.fetch_model(None), 500
    hosts = two_hosts(run, f"{mbit}mbit")
    common = {"HF_HUB_OFFLINE": "1", **({"CUDA_VISIBLE_DEVICES": ""} if device == "cpu" else {})}
    results = []
    for name, variables in ("plain", {}), ("lean", {"TERSUM_AUTO": AUTO}):
        file = run.folder / f"main_{name}.json"
        command = (*hosts, *PYTHON, main_job.EXAMPLE, "--model", model or "random", "--json", file)
        step = run.start(file.stem, 0.15, *command, **common, **variables)
        if not run.finish(step):
            return
        results.append(comparison.read_run(name, file, hosts_in_counter=1))
    plain, lean = results
    title = f"## The main job with {main_job.MODEL if model else 'random weights'} at {mbit} Mbit/s"
    run.sections.append(f"{title}\n\n{comparison.table(plain, lean, mbit)}")
    faults = comparison.faults(plain, lean, step.output())
    run.record("main_job", not faults, f"FAILED: {'; '.join(faults)}" if faults else "passed")


def run_gtests(run: Run, folder: Path, name: str, chosen: str) -> None:
    """Runs the tests of a filter, with each program's shards side by side."""
    steps = [
        run.start(
            f"{name}_{program}_{shard}",
            0.3,
            folder / place / program,
            f"--gtest_filter={chosen}",
            GTEST_TOTAL_SHARDS=str(SHARDS),
            GTEST_SHARD_INDEX=str(shard),
        )
        for program, place in TEST_PROGRAMS.items()
        for shard in range(SHARDS)
    ]
    for step in steps:
        run.finish(step)


def run_card_cases(run: Run, device: str) -> None:
    """Runs those cases of tests/card that have not passed yet. Each one counts by itself."""
    passed = [one.removeprefix("card ") for one in run.passed_stages() if one.startswith("card ")]
    options = ["--jobs", max(1, len(os.sched_getaffinity(0)) // 3), "--logs", run.folder / "card"]
    options += ["--cpu"] * (device == "cpu") + [f"--without={name}" for name in passed]
    step = run.start("card", 1, *PYTHON, "tests/card/run.py", *options)
    kept: set[str] = set()

    def keep(name: str, text: str) -> None:
        run.record(f"card {name}", text.startswith("passed"), "; ".join(text.split("\n  ")))

    for output in step.follow():
        for name, text in re.findall(r"(?m)^(\w+): ((?:passed|FAILED) .*(?:\n  .*)*)\n", output):
            if name not in kept:
                kept.add(name)
                run.attempt(f"card {name}", functools.partial(keep, name, text))
    run.finish(step)


def test_first(run: Run, device: str) -> None:
    """Runs the tests of what has run least on a card, each file beside the others."""
    pytest = (*PYTHON, "-m", "pytest", "-v", "--device", device)
    for step in [run.start(Path(file).stem, 0.25, *pytest, file) for file in FIRST_TESTS]:
        run.finish(step)


def overlap(run: Run) -> None:
    """Measures whether the all-gathers of weights="delta" overlap with computing."""
    step = run.start("gather_beside_layers", 0.1, *PYTHON, "bench/torch/gather_beside_layers.py")
    keep_table(run, step, "An all-gather beside the layers of a 70 B model")


def fine_tune(run: Run, rate: str, auto: str, *arguments: object) -> Step:
    """Times ways of bench/torch/llm.py, with this value of TERSUM_AUTO or without the variable."""
    name = re.sub(r"\W+", "_", f"llm {rate} {auto or 'nccl'} {' '.join(map(str, arguments))}")
    variables = {"TERSUM_AUTO": auto} if auto else {}
    step = run.start(name, 0.6, *two_hosts(run, rate), *PYTHON, LLM, *arguments, **variables)
    keep_table(run, step, f"Rate {rate}, {'TERSUM_AUTO=' + auto if auto else 'NCCL'}")
    if lines := re.findall(r"(?m)^tersum: .*", step.output()):
        run.sections.append("```text\n" + "\n".join(lines) + "\n```")
        run.save()
    return step


def choose(run: Run, rate: str, *arguments: str) -> None:
    """Runs a job with only the variable, and checks what it has chosen."""
    step = fine_tune(run, rate, AUTO, *arguments)
    has_both = f"TERSUM_COMPRESSOR={AUTO} TERSUM_TORCH_WEIGHTS=delta" in step.output()
    text = "passed" if has_both else f"FAILED: it has not chosen {AUTO} and delta"
    run.record(f"{step.name}_choice", has_both, text)


def probe(run: Run, name: str) -> None:
    """Runs one probe of bench/torch/card_probe.py. That of the trial's sizes has no rate limit."""
    hosts = two_hosts(run, "none" if name == "size" else RATES[0])
    variables = {} if name == "size" else {"TERSUM_AUTO": AUTO}
    command = (*hosts, *PYTHON, "bench/torch/card_probe.py", name)
    keep_table(run, run.start(f"probe_{name}", 0.12, *command, **variables), f"The probe {name}")


def time_steps(run: Run, command: str) -> None:
    """Runs a program of bench/steps at the first rate. Keras runs on PyTorch."""
    program, *arguments = command.split()
    words = (*two_hosts(run, RATES[0]), *PYTHON, f"bench/steps/{program}", *arguments)
    step = run.start(re.sub(r"\W+", "_", command), 0.3, *words, KERAS_BACKEND="torch")
    keep_table(run, step, f"Rate {RATES[0]}, {command}")


def held_out_loss(run: Run, optimizer: str) -> None:
    """Trains with this optimizer at 32,768 tokens a step, dense and compressed."""
    command = ("bench/loss/large_batches.py", *LOSSES[optimizer], "--optimizer", optimizer)
    step = run.start(f"loss_{optimizer}", 1, *two_hosts(run), *PYTHON, *command)
    keep_table(run, step, f"The held-out loss with {optimizer}")


def floor_of(way: str) -> str:
    """Returns the way that does the same computing without an exchange."""
    return "fsdp/alone" if way.startswith("zero") else f"{way}/alone"


def slowest_way(sections: Sequence[str]) -> str:
    """Returns the way that is furthest from its floor, under the variable at the first rate."""
    times: dict[str, int] = {}
    for section in sections:
        if section.startswith(f"## Rate {RATES[0]}, TERSUM_AUTO") or "/alone |" in section:
            rows = re.findall(r"(?m)^\| (\S+) \| (\d+) ", section)
            times.update((way, int(milliseconds)) for way, milliseconds in rows)
    known = [way for way in WAYS if way in times and floor_of(way) in times]
    return max(known, key=lambda way: times[way] / times[floor_of(way)], default=WAYS[0])


def profile(run: Run) -> None:
    """Writes the traces of PyTorch's profiler and Tersum's timeline for the slowest way."""
    command = (*two_hosts(run, RATES[0]), *PYTHON, LLM, slowest_way(run.sections))
    variables = {"TERSUM_AUTO": AUTO, "TERSUM_TRACE": str(run.folder / "timeline.json")}
    step = run.start("profile", 0.3, *command, "--profile", run.folder, **variables)
    keep_table(run, step, "The profiled way")


def guide_script() -> str:
    """Returns the Trainer script of the guide to FSDP."""
    page = (ROOT / "docs/guide/fsdp.md").read_text(encoding="utf-8")
    return page.partition("```python\n# train.py\n")[2].partition("```")[0]


def trainer(run: Run, hosts: Sequence[object], device: str) -> None:
    """Runs that script unchanged under the launcher, and keeps the launcher's lines."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "train.py").write_text(guide_script(), encoding="utf-8")
        stand_in = [ROOT / "bench/torch/as_on_gpus.py"] if device == "cpu" else []
        command = ("env", "-C", folder, *PYTHON, "-m", "tersum.torch", *stand_in, "train.py")
        variables = {"TERSUM_COMPRESSOR": "preset:lean", "TERSUM_TORCH_WEIGHTS": "delta"}
        step = run.start("trainer", 0.15, *hosts, *command, **variables)
        run.finish(step)
    lines = re.findall(r"(?m)tersum: .*|\{'train_runtime.*", step.output())
    run.sections.append("## The guide's Trainer script\n\n```text\n" + "\n".join(lines) + "\n```")
    run.save()


def train(run: Run, hosts: Sequence[object], device: str) -> None:
    """Trains on the GPU and on CPUs, all ways side by side, and compares the losses."""

    def start(way: str, name: str, where: str) -> Step:
        example = ("examples/torch/char_transformer.py", "--device", where, *TRAININGS[way])
        if way == "lean":
            example += ("--backend", "gloo" if where == "cpu" else "nccl")
        return run.start(
            name, 0.17, *hosts, *PYTHON, *example, "--plot", run.folder / f"{name}.svg"
        )

    on_gpu = {way: start(way, f"train_{way}", device) for way in TRAININGS}
    references = ("dense", "small", "lean")
    on_cpu = {way: start(way, f"train_{way}_reference", "cpu") for way in references}
    for way, step in on_gpu.items():
        run.finish(step)
        reference = on_cpu.get(way, on_cpu["small"])  # overlap() changes no result
        reference.wait()
        loss, wanted = final_loss(step), final_loss(reference)
        if loss is None or wanted is None:
            lacking = (step if loss is None else reference).log.name
            run.record(f"loss_{way}", False, f"FAILED: no loss in {lacking}")
            continue
        close = abs(loss - wanted) <= LOSS_TOLERANCE * wanted
        text = f"{loss} on {device}, {wanted} on CPUs ({loss / wanted - 1:+.2%})"
        run.record(f"loss_{way}", close, f"{'passed' if close else 'FAILED'}: {text}")


def check(run: Run, hosts: Sequence[object], device: str) -> None:
    command = ("-m", "tersum.check", "--device", device, "--limit", 30, "--megabytes", 64)
    step = run.start("check", 0.15, *hosts, *PYTHON, *command)
    run.finish(step)
    run.sections.append(f"## tersum-check\n\n```text\n{step.output().strip()}\n```")
    run.save()


def test(run: Run, folder: Path, device: str) -> None:
    """Runs the tests that no other part has."""
    pytest = ("-m", "pytest", "-v", "tests/torch/gpu", "tests/horovod/gpu", "--device", device)
    others = [f"--ignore={file}" for file in FIRST_TESTS]
    run.finish(run.start("pytest", 0.2, *PYTHON, *pytest, *others))
    for program, place in TEST_PROGRAMS.items():
        command = (folder / place / program, f"--gtest_filter={ALONE}")
        run.finish(run.start(f"memory_{program}", 0.05, *command))
    run_gtests(run, folder, "tests", f"-{ALONE}:{BITS}")


def kernels(run: Run, folder: Path) -> None:
    """Times the kernels that find and apply the changes of weights."""
    step = run.start("kernels", 0.05, folder / "bench/changes_cuda")
    keep_table(run, step, "Finding and applying changes")


def on_cards(run: Run, parts: Sequence[str]) -> None:
    """Runs those of the parts that need a real GPU."""

    def timed(rate: str, auto: str, *arguments: str) -> None:
        name = " ".join([rate, auto or "NCCL", *arguments])
        run.stage(name, functools.partial(fine_tune, run, rate, auto, *arguments))

    if "choices" in parts:
        for job in CHOICES:
            run.stage(f"choice {' '.join(job)}", functools.partial(choose, run, *job))
    for part in filter(parts.__contains__, RIVALS):
        for auto, commands in zip((AUTO, ""), RIVALS[part]):
            for command in commands:
                timed(RATES[0], auto, *command.split())
    if "probes" in parts:
        for name in "size", "busy", "full":
            run.stage(f"probe {name}", functools.partial(probe, run, name))
    if "llm" in parts:
        timed("none", "", *dict.fromkeys(map(floor_of, WAYS)))
        for rate in RATES:
            for auto in AUTO, "":  # An engine of DeepSpeed keeps its memory, so it runs alone.
                for ways in WAYS[:-2], WAYS[-2:-1], WAYS[-1:]:
                    timed(rate, auto, *ways)
            timed(rate, "", "zero3/plus")
    if "loss" in parts:
        for name in LOSSES:
            run.stage(f"loss {name}", functools.partial(held_out_loss, run, name))
    if "large" in parts:
        timed("none", "", *LARGE[0], *map(floor_of, LARGE[1]))
        for auto in AUTO, "":
            timed(RATES[0], auto, *LARGE[0], *LARGE[1])
    if "profile" in parts:
        run.stage("profile", lambda: profile(run))
    if "first" in parts:
        run.stage("first", lambda: test_first(run, "cuda"))
    if "overlap" in parts:
        run.stage("overlap", lambda: overlap(run))


def check_first(run: Run, folder: Path, options: argparse.Namespace) -> None:
    """Runs the parts that show whether Tersum is right. The tests are built during the first."""
    test_build = None
    if not options.no_build and {"bits", "tests"} & set(options.only):
        command = ("nice", "cmake", "--build", folder, "--target", *TEST_PROGRAMS)
        test_build = run.start("build_tests", 1, *command)
    if "main" in options.only:
        run.stage("main", lambda: run_main_job(run, options.device))
    is_built = test_build is None or run.finish(test_build)
    if "bits" in options.only and is_built:
        run.stage("bits", lambda: run_gtests(run, folder, "bits", BITS))
    if "card" in options.only:
        run.stage("card", lambda: run_card_cases(run, options.device))


def run_all(run: Run, folder: Path, options: argparse.Namespace) -> None:
    if options.device == "cuda":
        query = ("--query-gpu=name,compute_cap,driver_version", "--format=csv,noheader")
        cards = run.start("gpus", 0.05, "nvidia-smi", *query)
        if not run.finish(cards):
            return
        run.sections.append(f"{time.strftime('%Y-%m-%d')}, {cards.output().strip()}")
    if not options.no_build and not build(run, folder):
        return
    check_first(run, folder, options)
    has_module = run.finish(run.start("import", 0.3, *PYTHON, "-c", "import tersum.torch._backend"))
    for part in filter(options.only.__contains__, STEPS):
        for command in STEPS[part][options.device == "cpu"]:
            run.stage(command, functools.partial(time_steps, run, command))
    if options.device == "cuda":
        on_cards(run, options.only)
    hosts, device = two_hosts(run), options.device
    stages: dict[str, Callable[[], None]] = {
        "trainer": lambda: trainer(run, hosts, device),
        "kernels": lambda: kernels(run, folder),
        "train": lambda: train(run, hosts, device),
        "check": lambda: check(run, hosts, device),
        "tests": lambda: test(run, folder, device),
    }
    impossible = ["kernels"] * (device != "cuda") + ["train", "check"] * (not has_module)
    for name, stage in stages.items():
        if name in options.only and name not in impossible:
            run.stage(name, stage)


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="gpu.sh --quick",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    today = ROOT / "bench/results" / time.strftime("gpu-%Y-%m-%d")
    parser.add_argument("directory", nargs="?", type=Path, default=today, help="for the results")
    parser.add_argument("--minutes", type=float, default=20, help="for everything (20)")
    parser.add_argument("--no-build", action="store_true", help="take TERSUM_GPU_BUILD as it is")
    parser.add_argument("--device", choices=("cuda", "cpu"), default="cuda", help="cpu: a trial")
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS, help="these parts")
    options = parser.parse_args()
    # Tersum's programs refuse TERSUM_* names that are no settings.
    folder = Path(os.environ.pop("TERSUM_GPU_BUILD", ROOT / "build/gpu")).resolve()
    paths = [str(folder / "python"), os.environ.get("PYTHONPATH", "")]
    os.environ.update(PYTHONPATH=os.pathsep.join(filter(None, paths)), PYTHONUNBUFFERED="1")
    os.environ["TORCH_EXTENSIONS_DIR"] = str(folder / "tests/torch/extensions")
    options.directory.mkdir(parents=True, exist_ok=True)
    run = Run(options.directory.resolve(), 60 * options.minutes)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    try:
        run_all(run, folder, options)
    finally:
        for step in run.steps:
            step.end = 0
            step.signal(signal.SIGCONT)
            step.wait()
    failed = sum(not passed for _, passed, _ in run.rows)
    print(f"See {run.folder / 'quick.md'}\n{len(run.rows) - failed} passed, {failed} failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
