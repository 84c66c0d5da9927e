"""Plants wrong imports into a copy of the Python package, and expects them to be reported."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import python_layers
import python_owners

ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture
def copy(tmp_path):
    left_out = shutil.ignore_patterns("__pycache__", "data", "*.so", "*.cpp", "*.hpp")
    for folder in python_layers.PACKAGE, "docs/design":
        shutil.copytree(ROOT / folder, tmp_path / folder, ignore=left_out)
    return tmp_path


def plant(root, name, code):
    """Appends code to a module, and returns the descriptions of all violations."""
    with open(root / python_layers.PACKAGE / name, "a") as file:
        file.write(code + "\n")
    return [text for _, _, text in python_layers.check(root)]


@pytest.mark.long
def test_an_import_of_a_lower_layer_is_allowed(copy):
    assert plant(copy, "torch/_sync/part.py", "from .._weights import delta") == []


@pytest.mark.long(but=["from .reducer import Reducer"])
@pytest.mark.parametrize(
    "code",
    [
        "from .reducer import Reducer",
        "from . import reducer",
        "import tersum.torch._gradients.reducer",
        "def late():\n    from .._gradients.reducer import Reducer",
        "if TYPE_CHECKING:\n    from tersum.torch._gradients import reducer",
        "importlib.import_module('.reducer', __package__)",
    ],
)
def test_a_circle_inside_one_layer_is_reported(copy, code):
    (text,) = plant(copy, "torch/_gradients/source.py", code)
    assert text.startswith("the imports form a circle")
    assert "_gradients.source -> tersum.torch._gradients.reducer" in text


def test_an_import_of_a_higher_layer_is_reported_without_a_circle(copy):
    assert plant(copy, "torch/_weights/delta.py", "from .._gradients.forward import Hook") == [
        "tersum.torch._weights must not import tersum.torch._gradients.forward, which is above it"
    ]


def test_the_gradient_code_of_a_framework_may_not_import_error_feedback(copy):
    assert plant(copy, "torch/_frameworks/ddp/state.py", "from ..._feedback import scales") == []
    (text,) = plant(copy, "torch/_frameworks/ddp/average.py", "from ..._feedback import scales")
    assert "ddp.average must not import tersum.torch._feedback.scales" in text


@pytest.mark.long
def test_a_new_module_needs_a_layer(copy):
    (text,) = plant(copy, "torch/_new.py", "")
    assert "is not in the table of layers" in text


def test_a_removed_module_leaves_the_table(copy):
    (copy / python_layers.PACKAGE / "torchft.py").unlink()
    assert plant(copy, "_units.py", "") == [
        "the table of layers has tersum.torchft, which does not exist"
    ]


@pytest.mark.long
def test_the_check_of_the_tree_fails_for_a_circle(copy):
    plant(copy, "torch/_elastic/job.py", "from .._compress import compress")
    command = [sys.executable, "-B", ROOT / "tests/architecture/architecture.py", copy]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 1
    assert "the imports form a circle" in done.stdout
    assert "tersum.torch._elastic must not import tersum.torch._compress" in done.stdout


def test_layers_and_folders_of_tests_must_name_each_other(copy):
    shutil.copytree(ROOT / "tests", copy / "tests", ignore=shutil.ignore_patterns("stored"))
    assert not list(python_layers.check_tests(copy))
    (copy / "tests/torch/trial").rename(copy / "tests/torch/attempt")
    lacking, unnamed = python_layers.check_tests(copy)
    assert lacking[2].endswith("names tests/torch/trial, which has no tests")
    assert unnamed[0] == "tests/torch/attempt"


@pytest.mark.long
@pytest.mark.parametrize(
    ("code", "owner", "words"),
    [
        ("from ..._votes import Voters as Ranks", "driver/survey.py", "only the driver starts"),
        ("dist.barrier()", "driver/survey.py", "only the driver starts"),
        ("Attachment(model, [], options)", "driver/actions.py", "only the driver starts"),
        ("_compress.compress(model)", "compressed.py", "only the driver starts"),
        ("record.state, other = 1, 2", "driver/__init__.py", "only the driver changes"),
        (
            "isinstance(model, nn.DistributedDataParallel)",
            "../_frameworks/ddp/tap.py",
            "only the frameworks'",
        ),
        ("filter(is_sharded, modules)", "../_frameworks/fsdp2/attach.py", "only the frameworks'"),
        ("os.environ.get('TERSUM_AUTO')", "policy.py", "only the policy"),
    ],
)
def test_a_job_behind_the_variable_is_reported_outside_its_owner(copy, code, owner, words):
    plant(copy, f"torch/_attach/{owner}", code)
    assert not list(python_owners.check(copy))
    plant(copy, "torch/_attach/lines/report.py", code)
    ((file, _, text),) = python_owners.check(copy)
    assert file.endswith("lines/report.py") and text.startswith(words)
