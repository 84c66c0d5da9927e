"""bench/torch/sleeping_sharded.py runs, and computes its figures from what the ranks measure."""

import importlib.util
import sys
from pathlib import Path

import pytest

sys.path.append(str(Path(__file__).parents[2] / "bench/torch"))
import sleeping_sharded as benchmark  # noqa: E402
from sleeping_sharded_rank import Case, Step  # noqa: E402

pytestmark = pytest.mark.long

TINY = "4 --layers 2 --steps 1 --runs 1 --mbit 100 --delay-ms 0"


def run(monkeypatch: pytest.MonkeyPatch, arguments: str) -> None:
    monkeypatch.setattr(sys, "argv", ["sleeping_sharded.py", *arguments.split()])
    benchmark.main()


@pytest.mark.parametrize("entry", ["fsdp2", "fsdp1", "zero3"])
def test_each_framework_sends_its_gradients_and_a_few_weights(
    entry: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    if entry == "zero3" and importlib.util.find_spec("deepspeed") is None:
        pytest.skip("DeepSpeed is not installed")
    run(monkeypatch, f"{TINY} --entries {entry}")
    line = capsys.readouterr().out.splitlines()[-1]
    cells = dict(zip(benchmark.HEAD, (cell.strip() for cell in line.split("|")[1:])))
    assert cells["entry"] == entry and all(cells.values())
    gradients = 512 * 520 * 4.25 / 8  # half of two layers
    sent = 1e6 * float(cells["MB a host"])
    assert 1.03 * gradients < sent < 1.15 * gradients
    assert float(cells["bytes"]) == pytest.approx(8e3 * sent / 100e6, abs=0.6)


def test_a_rank_that_fails_ends_the_benchmark(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(SystemExit, match="a rank has failed"):
        run(monkeypatch, f"{TINY} --no-computing --spec nonsense")


def test_figures_are_those_of_a_host_and_its_link() -> None:
    def step(backward: float, sent: float) -> Step:
        return {"forward": [1, 5e4, 5e4], "backward": [backward, sent, sent], "update": [0.5, 0, 0]}

    case = Case(ranks=2, mbit=8)  # a host sends 1 MB in a second
    job = [[step(2, sent), step(2, sent), step(50, sent)] for sent in (1e6, 5e5, 1e6, 5e5)]
    alone = [[step(0.5, 0)]] * 4
    runs = [benchmark.figures_of(case, job, alone)]
    expected = "2000|1600|3500|1.75|2.19|1000|10 %|2000|75 %|1.600|3500"
    assert "|".join(benchmark.cells_of(runs)) == expected
    backward = benchmark.figures_of(case._replace(backward_only=True), job, alone)
    assert [backward[name] for name in ("computing", "bytes", "step")] == [500, 1500, 2000]
