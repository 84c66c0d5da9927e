"""TERSUM_PLUGINS brings a user's compressor to every interface and tool."""

import shutil
import subprocess
import sys

import pytest
from compatibility.compatibility_support import BUILD, run
from launching import launch
from places import PROGRAMS
from settings_support import PLUGIN, QUICK_START, TOOLS, exchange, horovod, info

ABOVE = "above:tau=0.01+ef"


def methods_of(document):
    return [method["name"] for method in document["compressors"]]


def test_tersum_info_lists_the_method_once_and_takes_it_in_every_variable(tmp_path):
    link = tmp_path / "with blank.so"
    link.symlink_to(PLUGIN)
    specs = {"COMPRESSOR": "ABOVE:TAU=1", "AUTO": ABOVE, "TORCH_SYNC": f"diloco|{ABOVE}"}
    status, document = info(PLUGINS=f" {PLUGIN}:{link}, \r", **specs)
    assert (status, methods_of(document).count("above")) == (0, 1), document["problems"]


def test_a_file_that_is_no_plugin_is_named_with_the_cause(tmp_path):
    text, copy = tmp_path / "text.so", shutil.copy(PLUGIN, tmp_path)
    text.write_text("not a library\n" * 10)
    for files, words in [
        ("/nowhere.so", "No such file"),
        (text, "invalid ELF header"),
        ("libm.so.6", "it has no function"),
        (f"{PLUGIN}:{copy}", "'above': the name is taken"),
    ]:
        status, document = info(PLUGINS=files)
        (problem,) = document["problems"]
        assert status == 1 and "topk" in methods_of(document)
        assert problem.startswith(f"TERSUM_PLUGINS: cannot load {str(files).split(':')[-1]}: ")
        assert words in problem


def test_a_program_in_cpp_uses_it_by_a_name_in_its_working_directory():
    variables = {"TERSUM_COMPRESSOR": "above:tau=100", "TERSUM_COMPRESS_MIN_BYTES": 0}
    done = run(QUICK_START, ranks=2, cwd=PLUGIN.parent, TERSUM_PLUGINS=PLUGIN.name, **variables)
    assert done.stdout.count("y = 0.000 x + 0.000") == 2  # No gradient is that large.


def test_python_uses_it_as_an_argument():
    assert exchange({"compressor": ABOVE}, PLUGINS=PLUGIN).count("compressed 3.0") == 2


def test_python_can_name_it_in_code():
    program = f"import tersum; tersum.make_ticket(compressor='above', plugins={str(PLUGIN)!r})"
    run(sys.executable, "-c", program)


@pytest.mark.long
def test_horovod_uses_it():
    output = horovod(PLUGINS=PLUGIN, COMPRESSOR="above:tau=0.5+ef", AUTO="preset:lean")
    assert output.count("compressed") == 2 and "TERSUM_AUTO" not in output


@pytest.mark.long
@pytest.mark.long(variants=True)
@pytest.mark.parametrize("kind", ["ddp", "fsdp2"])
def test_tersum_auto_uses_it(tmp_path, kind):
    variables = {"auto": "above:tau=2.5+ef", "plugins": str(PLUGIN), "emulate": "100mbit"}
    result = launch(PROGRAMS / "plain.py", tmp_path, kind, **variables)
    assert "TERSUM_COMPRESSOR=above:tau=2.5+ef" in result.output.replace("'", "")


def test_tools_know_it_before_they_read_their_arguments(tmp_path):
    step = tmp_path / "step.csv"
    step.write_text("name,numel,gap_us\nw,100000,1000\n")
    plan = TOOLS / "tersum-plan", step, "--ranks", 2, "--gbit", 1, "-c", ABOVE, "--schedules"
    assert ABOVE in run(*plan, TERSUM_PLUGINS=PLUGIN).stdout
    done = run(*plan, check=False, TERSUM_PLUGINS="/nowhere.so")
    assert done.returncode and "TERSUM_PLUGINS: cannot load /nowhere.so" in done.stdout
    perf = BUILD / "bench/perf/tersum-perf", "allreduce", "--min", "4K", "--max", "4K"
    for load in (), ("--load", PLUGIN):
        assert ABOVE in run(*perf, "--compressor", ABOVE, *load, TERSUM_PLUGINS=PLUGIN).stdout


def test_a_parameter_server_decodes_it():
    worker = """if True:
        import array, tersum
        values = array.array("f", [0.0] * 4096)
        client = tersum.ParameterClient({"w": values}, "add", compressors={"w": "above:tau=1"})
        client.push("w", array.array("f", [0.5, 2.0] * 2048))
        client.pull("w", values).wait()
        print(list(values[:2]))
        client.close()
    """
    plugins = {"TERSUM_PLUGINS": str(PLUGIN), "TERSUM_SECRET": "of the test"}
    command = [TOOLS / "tersum-server", "--address", "127.0.0.1"]
    with subprocess.Popen(command, env=plugins, stdout=subprocess.PIPE, text=True) as server:
        try:
            address = server.stdout.readline().strip()
            done = run(sys.executable, "-c", worker, TERSUM_SERVERS=address, **plugins)
        finally:
            server.terminate()
    assert "[0.0, 2.0]" in done.stdout


@pytest.mark.parametrize(
    ("change", "variables", "words"),
    [
        (
            "unset TERSUM_PLUGINS",
            {},
            "TERSUM_PLUGINS differs: rank 0 has 'above', rank 1 has 'none'",
        ),
        ("unset TERSUM_PLUGINS", {"TERSUM_COMPRESSOR": ABOVE}, "TERSUM_PLUGINS adds your own"),
        ("TERSUM_PLUGINS=/nowhere.so", {}, "TERSUM_PLUGINS: cannot load /nowhere.so"),
    ],
)
def test_a_rank_that_lacks_it_says_so_at_the_start(change, variables, words):
    script = f'[ "$TERSUM_RANK" = 0 ] || {change}; exec "$0"'
    command = "sh", "-c", script, QUICK_START
    if "differs" not in words:  # Rank 1 never comes, so rank 0 need not wait long.
        variables = {**variables, "TERSUM_JOIN_TIMEOUT_MS": 500}
    done = run(*command, ranks=2, check=False, TERSUM_PLUGINS=PLUGIN, **variables)
    assert done.returncode and words in done.stdout and "y = " not in done.stdout


def test_ranks_may_keep_it_in_different_places(tmp_path):
    script = f'[ "$TERSUM_RANK" = 0 ] || TERSUM_PLUGINS={shutil.copy(PLUGIN, tmp_path)}; exec "$0"'
    done = run("sh", "-c", script, QUICK_START, ranks=2, TERSUM_PLUGINS=PLUGIN)
    assert done.stdout.count("y = 3.000 x") == 2
