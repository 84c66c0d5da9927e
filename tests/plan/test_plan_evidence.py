"""tersum-plan counts the loss: with tables of these tests, and with the committed ones."""

import csv
import functools
import itertools
import json
import re
from xml.etree import ElementTree

import pytest
import short_tasks
from compatibility.compatibility_support import BUILD, ROOT, run

pytestmark = pytest.mark.long

HEADER = "optimizer,kind,spec,ranks,seeds,steps,loss,dense_loss,steps_to_dense_loss\n"
TOPK, SMALL = "topk:ratio=0.01+ef", "preset:small"
DENSE = "".join(f"{name},compressor,none,4,3,1000,2,2,500\n" for name in ("sgd", "adamw", "muon"))
USUAL = """\
sgd,compressor,topk+ef,4,3,1000,2.0,2,550
sgd,compressor,preset:small,4,3,1000,2.0,2,500
adamw,compressor,preset:tiny,4,3,1000,2.6,2,
adamw,compressor,preset:small,8,2,1000,2.01,2,600
"""
# Elements of the tensors, and microseconds between two gradients.
MODELS = {
    "wide": ([4_000_000, 16_000_000, 2_000_000], 50_000),
    "deep": ([1_000_000, 1_000] * 24, 500),
    "tiny": ([20_000, 100, 50_000], 100),
}


def write_step(folder, model="wide"):
    sizes, gap = MODELS[model]
    rows = "".join(f"layer{i}.weight,{size},{gap}\n" for i, size in enumerate(sizes))
    (folder / "step.csv").write_text("name,numel,gap_us\n" + rows)
    return folder / "step.csv"


def planner(*words, **options):
    return run(BUILD / "src/tools/tersum-plan", *words, **options)


@pytest.fixture
def output(tmp_path):
    """The finished planner, for a slow network and these rows of evidence."""

    def finished(rows, *options, gbit=0.1, header=HEADER + DENSE, check=True):
        (tmp_path / "mine.csv").write_text(header + rows)
        network = ["--ranks", 4, "--gbit", gbit, "--evidence", tmp_path / "mine.csv"]
        return planner(write_step(tmp_path), *network, *options, check=check)

    return finished


@pytest.fixture
def plan(output):
    return lambda *words, **options: json.loads(output(*words, "--json", **options).stdout)


def entry(plan, spec):
    (found,) = (one for one in plan["ranking"] if one["spec"] == spec)
    return found


@pytest.mark.ci
def test_the_advice_follows_the_optimizer(plan):
    assert plan(USUAL, "--optimizer", "sgd")["advice"]["compressor"] == TOPK
    adamw = plan(USUAL, "--optimizer", "adamw")
    assert adamw["advice"]["compressor"] == SMALL
    assert f"TERSUM_COMPRESSOR={SMALL}" in adamw["advice"]["settings"]
    assert "(mine.csv: 2 seeds, 8 ranks, 1000 steps)" in adamw["advice"]["text"]
    assert f"Not advised: {TOPK}" in adamw["advice"]["text"]
    assert entry(adamw, TOPK)["verdict"] == "loses"
    assert entry(adamw, TOPK)["relative_time"] is None
    assert entry(adamw, TOPK)["evidence"][0]["loses_percent"] == 30


@pytest.mark.parametrize(
    ("alias", "name"),
    [("Adam", "adamw"), ("torch.optim.AdamW", "adamw"), ("SGD", "sgd"), ("MuonAdamW", "muon")],
)
def test_optimizers_have_their_usual_names(plan, alias, name):
    assert plan(USUAL, "--optimizer", alias)["optimizer"] == name


def test_an_optimizer_of_ones_own_is_known_by_its_evidence(plan):
    rows = "Lion,compressor,none,4,1,1000,2,2,500\nLion,compressor,sign+ef,4,1,1000,2,2,500\n"
    assert plan(rows, "--optimizer", "lion")["advice"]["compressor"] == "sign+ef"


@pytest.mark.parametrize("optimizer", ["muon", "other"])
def test_without_evidence_it_says_so_and_stays_dense(plan, optimizer):
    found = plan(USUAL, "--optimizer", optimizer)
    assert (found["advice"]["compressor"], found["advice"]["sync"]) == ("none", None)
    assert "has no evidence" in found["advice"]["text"]
    assert {one["verdict"] for one in found["ranking"][1:]} == {"no evidence"}
    assert entry(found, "preset:hundredth")["kind"] == "sync"


def test_without_an_optimizer_a_method_must_train_with_all(plan):
    found = plan(USUAL + "adamw,sync,diloco,4,3,1000,2,2,500\n")
    assert (found["advice"]["compressor"], found["advice"]["sync"]) == (SMALL, None)
    assert found["optimizer"] is None and "Pass --optimizer" in found["advice"]["text"]
    found = plan(USUAL + "muon,compressor,preset:small,4,3,1000,2.1,2,\n")
    assert found["advice"]["compressor"] == "none"


@pytest.mark.parametrize(
    ("results", "verdict"),
    [
        (["2.04,2,900"], "trains"),
        (["2.0402,2,900"], "loses"),
        (["2.02,2,"], "falls short"),
        (["inf,2,"], "loses"),
        (["1.9,2,400", "2.1,2,900"], "loses"),
    ],
)
def test_the_worst_result_decides(plan, results, verdict):
    rows = "".join(f"muon,compressor,fp16,4,1,1000,{result}\n" for result in results)
    found = plan(rows, "--optimizer", "muon")
    assert entry(found, "fp16")["verdict"] == verdict
    assert found["advice"]["compressor"] == ("fp16" if verdict == "trains" else "none")


def test_a_result_without_a_dense_one_recommends_nothing(plan):
    found = plan("sgd,compressor,fp16,4,1,1000,2,2,500\n", "--optimizer", "sgd", header=HEADER)
    assert found["advice"]["compressor"] == "none"
    assert entry(found, "fp16")["verdict"] == "no evidence"


def test_accuracy_counts_the_other_way_round(plan):
    header = HEADER.replace(",loss,dense_loss,", ",accuracy,dense_accuracy,") + DENSE
    rows = "sgd,compressor,fp16,4,1,1000,99,90,500\nsgd,compressor,topk+ef,4,1,1000,80,90,500\n"
    assert plan(rows, "--optimizer", "sgd", header=header)["advice"]["compressor"] == "fp16"


@pytest.mark.parametrize(("steps", "advised"), [(100, SMALL), (700, SMALL), (1000, "fp8")])
def test_a_quicker_step_does_not_make_up_for_many_more_steps(plan, steps, advised):
    rows = f"sgd,compressor,fp8,4,1,1000,2,2,500\nsgd,compressor,{SMALL},4,1,1000,2,2,{steps}\n"
    found = plan(rows, "--optimizer", "sgd")
    assert found["advice"]["compressor"] == found["ranking"][0]["spec"] == advised
    small = entry(found, SMALL)
    assert small["step_ms"] < entry(found, "fp8")["step_ms"]
    assert small["relative_steps"] == max(1, steps / 500)
    relative_step = small["step_ms"] / found["advice"]["dense_ms"]
    assert small["relative_time"] == pytest.approx(small["relative_steps"] * relative_step)


def test_a_named_method_is_advised_with_a_caution_unless_it_is_known_to_lose(plan):
    assert plan(USUAL, "-c", TOPK, "--optimizer", "adamw")["advice"]["compressor"] == "none"
    for options, why in ([], "30.0 % worse"), (["--optimizer", "muon"], "no evidence with Muon"):
        advice = plan(USUAL, "-c", TOPK, *options)["advice"]
        assert advice["compressor"] == TOPK
        assert "Caution" in advice["text"] and why in advice["text"]
    spec = "diloco:steps=50,rate=1|fp16;*.bias=none"
    advice = plan(USUAL, "--sync", spec, "--optimizer", "adamw")["advice"]
    assert advice["sync"] == spec and "Caution" in advice["text"]


def test_lack_of_evidence_is_no_advantage(plan):
    found = plan(USUAL, "-c", f"{SMALL};qint:bits=4,block=64", "--optimizer", "adamw")
    assert found["advice"]["compressor"] == SMALL


def test_a_sync_preset_is_advised_where_it_pays(plan, output, tmp_path):
    rows = USUAL + "adamw,sync,preset:hundredth,4,3,1000,2.02,2,700\n"
    rows += "adamw,sync,preset:thousandth,4,3,1000,2.1,2,\n"
    rows += 'demo,optimizer,"DeMo(k=8, beta=0.9)",4,1,1000,2,2,500\n'
    slow = plan(rows, "--optimizer", "adamw")
    assert slow["advice"]["sync"] == slow["ranking"][0]["spec"] == "preset:hundredth"
    assert 'tersum.torch.sync(model, optimizer, "preset:hundredth")' in slow["advice"]["text"]
    assert entry(slow, "preset:thousandth")["verdict"] == "loses"
    without = plan(rows, "--optimizer", "adamw", "--sync", "none")
    assert without["advice"]["sync"] is None and without["compressors"] == slow["compressors"]
    for field in "compressor", "settings", "step_ms", "dense_ms":
        assert slow["advice"][field] == without["advice"][field]
    fast = plan(rows, "--optimizer", "adamw", "--gpu", gbit=400)["advice"]
    assert (fast["compressor"], fast["sync"]) == ("none", None)

    text = output(rows, "--optimizer", "adamw", "--svg", tmp_path / "plan.svg").stdout
    advice = " ".join(text.splitlines())
    assert advice == slow["advice"]["text"]
    *table, _, action = output(rows, "--optimizer", "adamw", "--schedules").stdout.splitlines()
    assert action == slow["advice"]["action"]
    specs = [one["spec"] for one in slow["ranking"]]
    assert [line.split()[1] for line in table[-len(specs) :]] == specs
    assert advice in "".join(ElementTree.parse(tmp_path / "plan.svg").getroot().itertext()).replace(
        "\n", ""
    )


def test_a_sync_method_that_trains_is_weighed_without_being_named(plan):
    rows = 'muon,sync,"diloco:steps=50,rate=1",4,1,1000,2,2,600\nmuon,sync,sgp,4,1,1000,2,2,500\n'
    assert plan(rows, "--optimizer", "muon")["advice"]["sync"] == "diloco:steps=50,rate=1"


def test_a_plan_that_encodes_on_the_host_gains_nothing_from_gpus(plan):
    specs = [f"diloco:steps=1,offload={where}|qint" for where in ("none", "all")]
    found = plan("", "--gpu", "--sync", specs[0], "--sync", specs[1], gbit=400)
    on_gpu, on_host = (entry(found, spec)["step_ms"] - found["compute_ms"] for spec in specs)
    assert on_gpu < 5 and on_host > 200


@pytest.mark.parametrize(
    ("rows", "options", "message"),
    [
        ("", ["--optimizer", "adamm"], "did you mean 'adamw'"),
        ("", ["--sync", "dpsgd"], "only rounds of all ranks"),
        ("", ["--sync", "dilocco"], "did you mean 'diloco'"),
        ("", ["--evidence", "no-such.csv"], "cannot read no-such.csv"),
        ("sgd,compressor,topkk,4,1,10,2,2,5\n", [], "mine.csv, line 5: compressor 'topkk'"),
        ("sgd,codec,fp16,4,1,10,2,2,5\n", [], "write compressor, sync or optimizer"),
        ("sgd,compressor,fp16,4,1,10,2,0,5\n", [], "dense_loss is '0'"),
        ("sgd,compressor,fp16,4,1.5,10,2,2,5\n", [], "seeds is no whole number"),
        ('sgd,compressor,fp16,4,1,10,"2,100",2,5\n', [], "with a decimal point"),
        ("sgd,compressor,qint:bits=4,block=64,4,1,10,2,2,5\n", [], "put quotes around a cell"),
    ],
)
def test_errors_name_the_remedy(output, rows, options, message):
    done = output(rows, *options, check=False)
    assert done.returncode == 1 and message in done.stdout


@pytest.mark.parametrize(("separator", "mark"), [(";", ","), (";", "."), ("\t", ","), ("|", ".")])
def test_evidence_is_read_as_spreadsheets_save_it(plan, separator, mark):
    def saved(text):
        text = re.sub(r"(?<=\d)\.(?=\d)", mark, text.replace(",", separator))
        return text.replace("\n", "\r\n")

    header = saved("Our runs\n\n" + HEADER.replace("dense_loss,", "Dense loss,") + DENSE)
    found = plan(saved(USUAL + "\nMeasured in May\n"), "--optimizer", "adamw", header=header)
    assert found["ranking"] == plan(USUAL, "--optimizer", "adamw")["ranking"]


def test_a_row_does_not_lose_its_baseline_to_a_spelling(plan, output):
    def rows(task, optimizer="adamw"):
        dense = f"{task},{optimizer},compressor,none,4,3,1000,2,2,500\n"
        return dense + "our text,adamw,compressor,fp16,4,3,1000,2,2,550\n"

    header = "task," + HEADER
    found = plan(rows("our\u00a0text"), "--optimizer", "adamw", "-c", "fp16", header=header)
    assert entry(found, "fp16")["relative_steps"] == 1.1
    for text, cause in {
        rows("**our text**"): "line 3: the task 'our text' has no row with the spec none",
        rows("our text", "\uff41damw"): "line 2: names no optimizer",
        "": "has no rows below its header",
    }.items():
        done = output(text, header=header, check=False)
        assert done.returncode == 1 and cause in done.stdout


@pytest.mark.parametrize(
    "rows",
    [
        "none;4;1;5000;1,601;1,601;4000\nfp16;4;1;5000;1,617;1,601;4400\n",
        "none;4;1;5.000;1,601;1,601;4.000\nfp16;4;1;5.000;1,617;1,601;4.400\n",
        "none;4;1;500;2;2;400\nfp16;4;1;500;2,020;2;440,000\n",
        'none,4,1,"5,000",1.601,1.601,"4,000"\nfp16,4,1,"5,000",1.617,1.601,"4,400"\n',
    ],
)
def test_a_mark_before_three_digits_means_what_its_column_allows(plan, rows):
    separator = rows[len("none")]
    rows = "".join(f"sgd{separator}compressor{separator}{row}\n" for row in rows.splitlines())
    found = plan(rows, "--optimizer", "sgd", "-c", "fp16", header=HEADER.replace(",", separator))
    assert entry(found, "fp16")["relative_steps"] == 1.1
    assert entry(found, "fp16")["evidence"][0]["loses_percent"] == pytest.approx(1, abs=0.01)


def test_a_missing_column_is_named(output):
    assert "has no column kind" in output("", header="optimizer,spec\n", check=False).stdout


def test_the_evidence_of_the_short_tasks_is_that_of_the_manual():
    assert short_tasks.EVIDENCE.read_text() == short_tasks.evidence(), short_tasks.__doc__


def test_the_known_losses_of_sparsifiers_count(tmp_path):
    specs = "sidco+ef", "gaussiank+ef", "wangni", "adacomp"
    named = [word for spec in specs for word in ("-c", spec)]
    options = "--ranks", 4, "--gbit", 0.1, "--optimizer", "adamw", "--json"
    found = json.loads(planner(write_step(tmp_path), *options, *named).stdout)
    assert [entry(found, spec)["verdict"] for spec in specs] == ["loses"] * len(specs)


@functools.cache
def committed_rows():
    """The rows about compressors and sync(), each with how much it loses."""
    rows = []
    for path in short_tasks.EVIDENCE, ROOT / "bench/results/language/evidence.csv":
        for row in csv.DictReader(path.read_text().splitlines()):
            if row["kind"] == "optimizer" or row["spec"] == "none":
                continue
            if row.get("dense_accuracy"):
                loses = 1 - float(row["accuracy"]) / float(row["dense_accuracy"])
            else:
                loses = float(row["loss"] or "inf") / float(row["dense_loss"]) - 1
            rows.append({**row, "loses": not loses <= 0.02 + 1e-8})
    return rows


@functools.cache
def spellings():
    """The other names that the tables have for the planner's usual compressors."""
    info = json.loads(run(BUILD / "src/tools/tersum-info", "--json").stdout)
    names = {f"preset:{one['name']}": one["spec"] for one in info["presets"]}
    return {**names, "topk+ef": TOPK, "qint+ef": "qint:bits=4+ef"}


def committed_rows_of(spec, optimizer):
    same = spellings()
    return [
        row
        for row in committed_rows()
        if same.get(row["spec"], row["spec"]) == same.get(spec, spec)
        and optimizer in (None, row["optimizer"])
    ]


@pytest.mark.parametrize("optimizer", [None, "sgd", "adamw", "muon"])
def test_it_never_advises_what_the_committed_tables_show_to_lose(tmp_path, optimizer):
    networks = [
        ["--ranks", 2, "--gbit", 0.001],
        ["--ranks", 4, "--gbit", 0.1, "--start-up-us", 50_000],
        ["--ranks", 8, "--gbit", 1, "--gpu"],
        ["--ranks", 64, "--gbit", 10],
        ["--ranks", 1024, "--gbit", 400, "--gpu"],
    ]
    options = ["--json"] + (["--optimizer", optimizer] if optimizer else [])
    advised = set()
    for model, network in itertools.product(MODELS, networks):
        # A row that the planner cannot read would leave a line here that is no JSON.
        output = planner(write_step(tmp_path, model), *network, *options).stdout
        assert output.startswith("{"), output
        found = json.loads(output)
        advised |= {found["advice"]["compressor"], found["advice"]["sync"]}
    for spec in advised - {None, "none"}:
        rows = committed_rows_of(spec, optimizer)
        assert rows and not any(row["loses"] for row in rows), (spec, rows)
    for method in found["ranking"]:
        rows = committed_rows_of(method["spec"], optimizer)
        assert len(method["evidence"]) >= len(rows), method
        assert method["verdict"] == "loses" or not any(row["loses"] for row in rows), method
    if optimizer == "sgd":
        assert TOPK in advised  # so it is the evidence that keeps it from the others
