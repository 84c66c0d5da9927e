"""What operators see: tersum-status, metrics, PyTorch's flight recorder, NVTX."""

import json
import re
import signal
from pathlib import Path

import pytest
from namespaces import PYTHON, all_is_well, start_job, wait_until
from programs.rank import NAMES
from prometheus_client.parser import text_string_to_metric_families
from tersum._paths import library, program

pytestmark = pytest.mark.long

SECRET = {"TERSUM_SECRET": "known to the job and its operator"}


def status(host, *arguments, passes=True, **variables):
    return host.start(program("tersum-status"), *arguments, **variables).end(passes)


@pytest.mark.parametrize(("stuck", "how"), [(5, "sleep"), (5, "stop"), (0, "stop")])
def test_status_names_the_one_of_eight_ranks_that_is_stuck(cluster, stuck, how):
    *nodes, desk = cluster.lan(3)
    own = {**SECRET, "TERSUM_HEARTBEAT_TIMEOUT_MS": 200_000}
    job = start_job(nodes * 4, "rank.py", f"steps:4:{stuck}:{how}:lean", **own)
    for rank in job:
        rank.wait_for("is before the last step")

    def report():
        (answer,) = json.loads(status(desk, "10.9.0.1", "--json", **SECRET))["jobs"]
        return [one["rank"] for one in answer["stuck"]] == [stuck] and answer

    answer = wait_until(report)
    assert how != "sleep" or answer["slowest_rank"]["rank"] == stuck
    assert re.fullmatch(r"barrier #\d+", answer["stuck"][0]["last_call"])
    others = [rank for rank in answer["ranks"] if rank["rank"] != stuck]
    assert len(others) == 7 and all(rank["step"] == 3 for rank in others)
    assert any(stuck in rank["waits_for"] for rank in others)
    assert all(name in others[0]["call"]["name"] for name in NAMES)
    assert answer["slowest_link"]["route"] == "tcp/eth0"
    assert answer["bytes"]["saved"] > 5 * answer["bytes"]["sent"] > 0
    text = status(desk, "10.9.0.1", **SECRET)
    assert re.search(rf"(?m)^STUCK: rank {stuck} .*its last call is barrier #\d+$", text)
    assert "\x1b" not in text and "\nlines" not in text
    (cluster.folder / "go").touch()
    nodes[stuck % 2].run("kill -CONT -1")
    job[stuck].child.send_signal(signal.SIGCONT)  # nsenter stops with its child
    all_is_well(job)


def await_verdict(host, slow_now, rank=None):
    """Returns the job's report once it has this verdict. A busy machine may delay any rank."""
    reports = []

    def has_come():
        reports.extend(json.loads(status(host, "--json", **SECRET))["jobs"])
        late = (reports[-1]["slowest_rank"] or {}).get("rank")
        return (reports[-1]["slow_now"], late) == (slow_now, rank)

    wait_until(has_come, lambda: reports[-1])
    return reports[-1]


@pytest.mark.ci(only=["exchange"])
@pytest.mark.parametrize("calls", ["exchange", "all_reduce", "named"])
def test_status_follows_the_late_rank(cluster, calls):
    (node,) = cluster.lan(1)
    job = start_job([node] * 3, "rank.py", f"late:{calls}", **SECRET)
    for rank in job:
        rank.wait_for("is running")
    for late in 0, 2:
        (cluster.folder / f"late-{late}").touch()
        assert await_verdict(node, "rank", late)["slowest_rank"]["seconds_behind"] > 0
        wait_until(lambda late=late: f"slow now: rank {late} is late" in status(node, **SECRET))
        (cluster.folder / f"late-{late}").unlink()
    await_verdict(node, "nobody")
    (cluster.folder / "go").touch()
    all_is_well(job)


@pytest.mark.parametrize(
    ("calls", "links"), [("exchange", "1gbit; 2=10mbit"), ("all_reduce", "2=10mbit")]
)
def test_status_blames_no_rank_for_a_slow_link(cluster, calls, links):
    (node,) = cluster.lan(1)
    job = start_job([node] * 3, "rank.py", f"late:{calls}", TERSUM_EMULATE=links, **SECRET)
    for rank in job:
        rank.wait_for("is running")
    link = await_verdict(node, "link")["slowest_link"]
    assert link["from"] == 2 and link["is_slow"]
    wait_until(lambda: "slow now: the link from rank 2 to" in status(node, **SECRET))
    (cluster.folder / "go").touch()
    all_is_well(job)


def test_status_finds_jobs_that_listen_only_at_one_interface_of_its_host(cluster):
    nodes = cluster.lan(2)
    nodes[0].plug("eth1", nodes[1], "eth1")
    for number, node in enumerate(nodes, 1):
        node.run(f"ip address add fd00::{number}/64 dev eth1 nodad")
    jobs = [
        start_job(
            nodes,
            "rank.py",
            "until_go",
            root=root,
            TERSUM_JOB=name,
            TERSUM_INTERFACE=name,
            **SECRET,
        )
        for name, root in (("eth0", "10.9.0.1:29500"), ("eth1", "[fd00::1]:29700"))
    ]
    for rank in jobs[0] + jobs[1]:
        rank.wait_for("is running")
    for place in (), ("localhost",), ("127.0.0.1:28040",):
        text = status(nodes[1], *place, TERSUM_INTERFACE="absent", **SECRET)
        assert sorted(re.findall(r"(?m)^job (\w+), 2 ranks", text)) == ["eth0", "eth1"]
    listeners = re.findall(r"(\S+):280\d\d\s", nodes[1].run("ss -ltn"))
    assert sorted(listeners) == ["10.9.0.2", "[fd00::2]"]
    (cluster.folder / "go").touch()
    for job in jobs:
        all_is_well(job)
    assert "firewall" not in status(nodes[1], passes=False)


def test_status_shows_only_the_jobs_whose_secret_it_has(cluster):
    nodes = cluster.lan(2)
    guarded = start_job(nodes, "rank.py", "until_go", TERSUM_JOB="guarded", **SECRET)
    plain = start_job(nodes, "rank.py", "until_go", root="10.9.0.1:29700", TERSUM_JOB="plain")
    for rank in guarded + plain:
        rank.wait_for("is running")
    for wrong in {"HOME": cluster.folder / "other"}, {"TERSUM_SECRET": "a guess"}:
        assert "refuses the secret" in status(nodes[1], "10.9.0.1", passes=False, **wrong)
    assert re.findall(r"(?m)^job (\w+), 2 ranks", status(nodes[1], **SECRET)) == ["guarded"]
    assert re.findall(r"(?m)^job (\w+), 2 ranks", status(nodes[1])) == ["plain"]
    (cluster.folder / "go").touch()
    all_is_well(guarded)
    all_is_well(plain)
    assert "no job answers" in status(nodes[0], passes=False)


def test_the_owner_of_a_job_of_tersum_run_needs_no_secret(cluster):
    (node,) = cluster.lan(1)
    rank = *PYTHON, Path(__file__).with_name("programs") / "rank.py", "until_go"
    job = node.start(program("tersum-run"), "-n", 2, "--", *rank)
    job.wait_for("is running")
    assert re.search(r"(?m)^job tersum-run-\w+, 2 ranks", status(node))
    assert "refuses the secret" in status(node, passes=False, TERSUM_SECRET="a guess")
    (cluster.folder / "go").touch()
    assert job.end().count("all is well") == 2


def read_metrics(file):
    """Values by name, and by the label `gradient`."""
    families = text_string_to_metric_families(file.read_text())
    return {(s.name, s.labels.get("gradient")): s.value for f in families for s in f.samples}


@pytest.mark.ci
def test_metrics_have_the_error_and_the_residual_of_each_gradient(cluster):
    own = {"TERSUM_METRICS": "metrics", "TERSUM_JOB": 'a/"job"'}
    all_is_well(start_job(cluster.lan(2), "rank.py", "steps:5", **own))
    files = sorted((cluster.folder / "metrics").iterdir())
    assert [file.name for file in files] == [f"tersum-a__job_-rank-{r}.prom" for r in range(2)]
    metrics = read_metrics(files[1])
    assert metrics["tersum_step", None] == 5
    assert metrics["tersum_failed_calls_total", None] == 0
    assert metrics["tersum_dense_bytes_total", None] == 5 * 3 * 20_000 * 4
    assert 0.12 < metrics["tersum_step_bytes_total", None] / (5 * 3 * 20_000 * 4) < 0.16
    for name in NAMES:  # 4 bits leave about a tenth of normal values
        error = metrics["tersum_compression_error_ratio", name]
        assert 0.05 < error < 0.25
        assert metrics["tersum_residual_norm", name] == pytest.approx(error * 20_000**0.5, rel=0.3)


def test_metrics_count_a_call_that_times_out(cluster):
    own = {"TERSUM_METRICS": "metrics", "TERSUM_TIMEOUT_MS": 3000}
    job = start_job(cluster.lan(2), "rank.py", "steps:2:1", **own)
    assert "Timeout" in job[0].end(passes=False)
    metrics = read_metrics(cluster.folder / "metrics/tersum-default-rank-0.prom")
    assert metrics["tersum_failed_calls_total", None] > 0


def test_metrics_in_a_place_that_cannot_be_written_are_refused(cluster):
    (rank,) = start_job(cluster.lan(1), "rank.py", TERSUM_METRICS="/proc/metrics")
    assert "TERSUM_METRICS: no file can be written in /proc/metrics" in rank.end(passes=False)


@pytest.mark.parametrize("way", [("--backend=gloo",), ("--diloco=0",)], ids=["compress", "sync"])
def test_torchfrtrace_names_the_rank_that_did_not_come(cluster, way):
    (node,) = cluster.lan(1)
    own = {"TORCH_FR_DUMP_TEMP_FILE": cluster.folder / "dumps/trace_", "GLOO_SOCKET_IFNAME": "eth0"}
    (cluster.folder / "dumps").mkdir()
    job = start_job([node] * 2, "train.py", *way, "--stuck=1", "--timeout=20", **own)
    assert "did not end within the timeout" in job[0].end(passes=False)
    dump = cluster.folder / "dumps/trace_1"
    wait_until(lambda: dump.exists() and dump.stat().st_size > 0, lambda: job[1].output)
    tool = (*PYTHON, "-m", "torch.distributed.flight_recorder.fr_trace")
    analysis = node.start(*tool, "dumps", "--prefix=trace_").end()
    assert re.search(r"(?i)missing ranks: \{1\}", analysis), analysis
    assert "compress() and sync()" in analysis


@pytest.mark.ci
def test_nvtx_has_ranges_for_slices_and_their_stages(cluster):
    tools = list(library().resolve().parents[1].glob("tests/cluster/*nvtx_tool.so"))
    if not tools:
        pytest.skip("this build has not found NVTX's header")
    job = start_job(cluster.lan(2), "rank.py", "steps:2", NVTX_INJECTION64_PATH=tools[0])
    all_is_well(job)
    begun = dict(re.findall(r"(?m)^nvtx begin (\d+) (.*)", job[0].output))
    assert "nvtx domain tersum" in job[0].output
    assert sorted(re.findall(r"(?m)^nvtx end (\d+)", job[0].output)) == sorted(begun)
    assert any(name.startswith("gradient exchange #1 slice 0 (two") for name in begun.values())
    assert {"compressing slice 0", "decompressing slice 0"} <= set(begun.values())
