"""What earlier releases stored opens whole: the next steps give the numbers that they gave."""

import json
import sys
import zipfile
from array import array

import pytest
from compatibility_support import BUILD, HERE, SYNC_METHODS, run

RELEASES = sorted(archive.stem for archive in (HERE / "stored").glob("*.zip"))
WITH_SERVERS = ["0343c3a", "dbb41b2", "2.0.0", "2.2.0"]
CHECKPOINTS = BUILD / "tests/compatibility/compatibility_checkpoints"
MODEL_SYNC = BUILD / "tests/compatibility/compatibility_model_sync"
SERVER = (sys.executable, HERE / "programs/server_state.py")
SECRET = {"TERSUM_SECRET": "of the test"}
NEWER = "was written by a newer version of Tersum"
RANKS = range(3)


@pytest.fixture
def stored(tmp_path, release):
    """A folder with the release's files."""
    with zipfile.ZipFile(HERE / f"stored/{release}.zip") as archive:
        archive.extractall(tmp_path / "stored")
    return tmp_path / "stored"


def resume(model, stored, check=True):
    return run(CHECKPOINTS, "resume", model, stored, ranks=3, cwd=stored.parent, check=check)


def overwrite(path, offset, data):
    old = path.read_bytes()
    path.write_bytes(old[:offset] + data + old[offset + len(data) :])


def refusal(done):
    assert done.returncode == 1, done.stdout
    return done.stdout


def test_every_format_up_to_todays_has_a_file(tmp_path):
    run(CHECKPOINTS, "save", "small", tmp_path, ranks=3, cwd=tmp_path)
    newest = int((tmp_path / "small.0.checkpoint").read_bytes()[7:8])
    kept = set()
    for release in RELEASES:
        with zipfile.ZipFile(HERE / f"stored/{release}.zip") as archive:
            kept.add(archive.read("small.0.checkpoint")[:8])
    assert kept == {b"tersumc%d" % number for number in range(1, newest + 1)}


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.parametrize("model", ["small", "large"])
def test_a_checkpoint_goes_on_with_the_same_bits(stored, model):
    resume(model, stored)
    for name in (f"{model}.{rank}.next" for rank in RANKS):
        assert (stored.parent / name).read_bytes() == (stored / name).read_bytes()


@pytest.mark.parametrize("release", RELEASES)
def test_corrected_methods_go_on_from_all_that_was_saved(stored, release):
    """In early releases these methods lost the rounding of their sums. Now the next step has it."""
    resume("corrected", stored)
    now, then = (array("f", (f / "corrected.0.next").read_bytes()) for f in (stored.parent, stored))
    first_step = len(then) // 2
    assert now[:first_step] == then[:first_step]
    if release in ("fe1045e", "6b5c855"):
        assert now != then and list(now) == pytest.approx(list(then), abs=2 / 127)
    else:
        assert now == then


@pytest.mark.parametrize("release", ["fe1045e", "6b5c855"])
def test_a_checkpoint_without_names_is_refused_for_other_gradients(stored):
    for rank in RANKS:
        (stored / f"small.{rank}.checkpoint").rename(stored / f"renamed.{rank}.checkpoint")
    assert "names no gradients" in refusal(resume("renamed", stored, check=False))


@pytest.mark.parametrize("release", sorted(set(RELEASES) - {"fe1045e"}))  # format 1 has no check
def test_a_damaged_checkpoint_is_refused(stored):
    for rank in RANKS:
        overwrite(stored / f"small.{rank}.checkpoint", 500, b"damage")
    assert "the checkpoint is damaged" in refusal(resume("small", stored, check=False))


@pytest.mark.parametrize("release", ["0343c3a"])
def test_a_newer_checkpoint_is_called_newer(stored):
    for rank in RANKS:
        overwrite(stored / f"small.{rank}.checkpoint", 0, b"tersumc9")
    assert NEWER in refusal(resume("small", stored, check=False))


@pytest.mark.parametrize("release", WITH_SERVERS)
@pytest.mark.parametrize("method", SYNC_METHODS)
def test_a_model_sync_goes_on_with_the_same_bits(stored, method):
    state = stored / method / "sync"
    run(MODEL_SYNC, "resume", SYNC_METHODS[method], state, ranks=3, cwd=stored.parent)
    for name in (f"{rank}.next" for rank in RANKS):
        assert (stored.parent / name).read_bytes() == (stored / method / name).read_bytes()


@pytest.mark.parametrize("release", ["0343c3a"])
def test_a_newer_state_of_a_model_sync_is_called_newer(stored):
    for rank in RANKS:
        overwrite(stored / f"dpsgd/sync.{rank}.state", 48 * 4, b"tersums9")  # behind the parameters
    command = (MODEL_SYNC, "resume", "dpsgd", stored / "dpsgd/sync")
    assert NEWER in refusal(run(*command, ranks=3, cwd=stored.parent, check=False))


@pytest.mark.parametrize("release", WITH_SERVERS)
def test_a_server_goes_on_from_its_file_and_its_log(stored):
    assert (stored / "server").stat().st_size > 400 and (stored / "server.log").stat().st_size > 400
    run(*SERVER, "resume", stored, cwd=stored.parent, **SECRET)
    assert (stored.parent / "server.next").read_bytes() == (stored / "server.next").read_bytes()


@pytest.mark.parametrize("release", ["servers/2.1.0", "servers/2.2.0"])
def test_a_server_replays_a_log_with_each_wire_version_of_lean(stored):
    program = HERE / "programs/lean_server_log.py"
    run(sys.executable, program, "resume", stored, cwd=stored.parent, **SECRET)
    values = (stored.parent / "server.values").read_bytes()
    assert values == (stored / "server.values").read_bytes()
    assert len(set(array("f", values))) > 800  # The values are those after the pushes.


@pytest.mark.parametrize("release", ["0343c3a"])
@pytest.mark.parametrize("name", ["server", "server.log"])
def test_a_newer_file_of_a_server_is_called_newer_and_kept(stored, name):
    overwrite(stored / name, 7, b"9")
    done = run(*SERVER, "resume", stored, cwd=stored.parent, check=False, **SECRET)
    assert f"{name} {NEWER}" in refusal(done)
    assert (stored.parent / name).read_bytes() == (stored / name).read_bytes()


@pytest.mark.parametrize("release", RELEASES)
def test_the_planner_finds_all_gradients_in_a_timeline(stored):
    options = ["--gbit", 1, "--json", "-c", "fp16"]
    done = run(BUILD / "src/tools/tersum-plan", stored / "timeline.json", *options)
    plan = json.loads(done.stdout)
    assert (plan["gradients"], plan["megabytes"]) == (10, 10 * 200 * 4 / 1e6)
    assert plan["compute_ms"] > 0
