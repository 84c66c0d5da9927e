"""tersum-plan with timelines that record optimizer steps."""

import json

import pytest
from compatibility.compatibility_support import BUILD, run

pytestmark = pytest.mark.long(variants=True)

MB = 1_000_000
LEAN = 4.25 / 32
NOTHING = "There is nothing to change."
# At 8 Gbit/s a MB takes 1 ms. Without latency and compression time, the figures are exact.
NETWORK = "--gbit", 8, "--gpu", "--start-up-us", 0


def span(rank, category, name, begin_ms, length_ms, **arguments):
    times = {"ts": 1e3 * begin_ms, "dur": 1e3 * length_ms}
    return {"ph": "X", "pid": rank, "cat": category, "name": name, "args": arguments, **times}


def timeline(*, compute=60, gradients=100, ratio=1, gathers=(0, 0), batches=(1, 1), **job):
    """Returns six steps on links of 8 Gbit/s, in which nothing overlaps.

    compute: Milliseconds per step. `late` adds to those of rank 1.
    gradients, ratio: The MB on a link in an uncompressed pass, and the share that is sent.
    gathers: The MB of weights per step, with and without Tersum.
    batches: The micro-batches per step, and those that are sent.
    """
    ranks, late, (micro, sent) = job.pop("ranks", 2), job.pop("late", 0), batches
    dense_passes = micro if job.get("accumulation") == "local" else sent
    job = {"entry": "auto", "framework": "DDP", "compressor": "none", "weights": "none", **job}
    exposed = sent * gradients * ratio + gathers[0]
    length, per_rank = compute + late + exposed, MB * job.get("hosts", ranks) / ranks
    figures = {
        "micro_batches": micro,
        "sent_micro_batches": sent,
        "sent_bytes": exposed * per_rank,
        "dense_bytes": (dense_passes * gradients + gathers[1]) * per_rank,
        "weight_bytes": gathers[0] * per_rank,
        "dense_weight_bytes": gathers[1] * per_rank,
        "job": job,
    }
    events = []
    for rank in range(ranks):
        waited = exposed + (0 if rank == 1 else late)
        for step in range(6):
            begin = step * length
            arguments = {"step": step + 1, "waited_ms": waited, **figures}
            events.append(span(rank, "step", "step", begin, length, **arguments))
            for end in (begin + length * (n + 1) / sent for n in range(sent)):
                made = end - waited / sent
                events.append(
                    span(rank, "gradient", "made", made, 0, key="w", bytes=gradients * MB)
                )
                events.append(span(rank, "wait", "wait", made, waited / sent))
    return events


def lean(**job):
    return timeline(compressor="preset:lean", ratio=job.pop("ratio", LEAN), **job)


def sharded(**job):
    usual = {"framework": "FSDP2", "weights": "delta", "gradients": 1000, "gathers": (100, 6000)}
    return lean(**{**usual, **job})


@pytest.fixture
def text(tmp_path):
    def printed(events, *options, ranks=None, check=True):
        (tmp_path / "timeline.json").write_text(json.dumps({"traceEvents": events}))
        methods = () if "-c" in options else ("-c", "fp16;preset:lean")
        command = BUILD / "src/tools/tersum-plan", tmp_path, "--optimizer", "adamw", *methods
        return run(*command, "--sync", "none", *options, ranks=ranks, check=check).stdout

    return printed


@pytest.fixture
def plan(text):
    return lambda events, *options: json.loads(text(events, "--json", *options))


def near(value):
    return pytest.approx(value, rel=0.01)


def test_a_step_has_all_micro_batches_and_the_weights(plan):
    found = plan(sharded(batches=(3, 3)), *NETWORK)
    job, advice = found["job"], found["advice"]
    assert job["verdict"] == "network-bound" and found["compute_ms"] == near(60)
    assert [job["step_ms"], job["predicted_step_ms"]] == 2 * [near(60 + 3 * 1000 * LEAN + 100)]
    assert advice["settings"] == ["TERSUM_TORCH_ACCUMULATION=local"]
    assert "set_requires_gradient_sync(False)" in advice["action"]
    assert advice["compressor"] == "preset:lean"
    assert advice["sent_bytes"] == near((1000 * LEAN + 100) * MB)
    assert advice["step_ms"] == near(60 + 1000 * LEAN + 100)
    assert advice["dense_ms"] == near(60 + 1000 + 100)


def test_the_prediction_follows_the_described_network(plan):
    events = timeline(batches=(4, 2), gathers=(50, 50), framework="FSDP2")
    found = plan(events, "--ranks", 4, "--gbit", 4, "--gpu", "--compute-ms", 500)
    assert found["job"]["step_ms"] == near(60 + 250)
    assert found["job"]["predicted_step_ms"] == near(500 + 250 * 1.5 * 2)


def test_the_ranks_of_a_host_share_its_link(plan):
    found = plan(lean(ranks=8, hosts=2, gradients=1000), *NETWORK)
    assert found["job"]["predicted_step_ms"] == near(60 + 1000 * LEAN)
    assert "Each host sends 132.8 MB" in found["advice"]["text"]


def test_without_a_network_it_plans_for_the_recorded_one(plan):
    found = plan(timeline(batches=(3, 3)), "--gpu")
    assert found["job"]["predicted_step_ms"] == near(360)
    latency = 100 * 0.05  # Each MB is a slice, which takes 50 us of the recorded time.
    assert found["advice"]["step_ms"] == near(60 + latency + (100 - latency) * LEAN)


def test_the_report_leads_with_the_verdict_and_ends_with_the_variables(text):
    events = sharded(batches=(3, 3), framework="ZeRO 3")
    short = text(events, *NETWORK).splitlines()
    assert short[0].startswith("The recorded job is network-bound. A step takes 558 ms")
    assert short[-1] == "Set TERSUM_TORCH_ACCUMULATION=local." and len(short) == 5
    long = text(events, *NETWORK, "--schedules").splitlines()
    assert long[:4] + long[-1:] == short and any(line.startswith("wfbp") for line in long)


@pytest.mark.parametrize("options", [(), NETWORK, ("--gbit", 8, "-c", "fp16")])
def test_a_compute_bound_job_keeps_its_compressor(text, options):
    lines = text(lean(compute=3000, batches=(3, 3)), *options).splitlines()
    assert lines[0].startswith("The recorded job is compute-bound") and lines[-1] == NOTHING


def test_a_table_names_the_variable_for_each_kind_of_job(tmp_path):
    (tmp_path / "step.csv").write_text("name,numel,gap_us\nw,25000000,1000\n")
    command = BUILD / "src/tools/tersum-plan", tmp_path / "step.csv", "-c", "preset:lean"
    assert run(*command, "--sync", "none", *NETWORK).stdout.splitlines()[-1] == (
        "Set TERSUM_AUTO=preset:lean for a PyTorch script, "
        "or TERSUM_COMPRESSOR=preset:lean for Horovod, JAX and C++."
    )


def test_a_network_bound_job_is_advised_only_a_faster_compressor(plan):
    events = lean(gradients=4000)
    assert plan(events, *NETWORK)["advice"]["settings"] == []
    advice = plan(events, *NETWORK, "-c", "lean:bits=4;preset:tune")["advice"]
    assert advice["compressor"] == "preset:tune"
    assert advice["sent_bytes"] == near(4000 * MB * 2.25 / 32)


def test_gradients_of_16_bits_shrink_half_as_much(plan):
    advice = plan(timeline(gradient_bits=16), *NETWORK)["advice"]
    assert (advice["compressor"], advice["sent_bytes"]) == ("preset:lean", near(200 * MB * LEAN))
    advice = plan(lean(gradients=4000, ratio=2 * LEAN), *NETWORK, "-c", "preset:tune")["advice"]
    assert advice["sent_bytes"] == near(4000 * MB * 2.25 / 16)


@pytest.mark.parametrize(
    ("entry", "action"),
    [
        ("auto", "Set TERSUM_AUTO=preset:lean TERSUM_COMPRESSOR=preset:lean."),
        ("launcher", "Set TERSUM_COMPRESSOR=preset:lean."),
        ("compress", "Set TERSUM_COMPRESSOR=preset:lean. If the program names a compressor"),
        ("horovod", "Set TERSUM_COMPRESSOR=preset:lean. If the program names a compressor"),
        (None, "Set TERSUM_AUTO=preset:lean for a PyTorch script, or TERSUM_COMPRESSOR="),
    ],
)
def test_the_variable_fits_the_kind_of_job(text, entry, action):
    assert text(timeline(entry=entry), *NETWORK).splitlines()[-1].startswith(action)


@pytest.mark.parametrize(
    ("job", "remedy"),
    [
        ({}, "Use model.no_sync()"),
        ({"entry": "horovod", "framework": "Horovod"}, "Pass backward_passes_per_step=3"),
        ({"framework": "FSDP2", "hosts": 2}, "Call model.set_requires_all_reduce(False)"),  # HSDP
    ],
)
def test_replicas_send_once_without_a_variable(plan, job, remedy):
    advice = plan(lean(gradients=1000, batches=(3, 3), **job), *NETWORK)["advice"]
    assert advice["action"].startswith(remedy) and advice["settings"] == []
    assert advice["sent_bytes"] == near(1000 * MB * LEAN)


@pytest.mark.parametrize(("gbit", "count"), [(40, 1), (400, 0)])
def test_a_network_bound_job_sends_once_unless_the_network_is_far_faster(plan, gbit, count):
    events = sharded(compute=1000, batches=(3, 3), gradients=500, gathers=(300, 6000))
    advice = plan(events, "--gbit", gbit, "--gpu", "--start-up-us", 0)["advice"]
    assert len(advice["settings"]) == count


def test_local_accumulation_is_not_advised_twice(plan):
    found = plan(sharded(batches=(3, 1), framework="ZeRO 3", accumulation="local"), *NETWORK)
    assert found["advice"]["settings"] == []
    assert found["advice"]["dense_ms"] == near(60 + 1000 + 100)


def test_uncompressed_weights_get_deltas(plan):
    advice = plan(sharded(gathers=(2000, 2000), weights="none"), *NETWORK)["advice"]
    assert advice["action"] == "Set TERSUM_TORCH_WEIGHTS=delta."
    assert advice["sent_bytes"] == near((1000 * LEAN + 1000 * 2 / 3) * MB)


def test_a_straggler_is_named_instead_of_a_compressor(plan):
    found = plan(timeline(late=400), *NETWORK)
    assert found["job"]["verdict"] == "straggler" and found["advice"]["settings"] == []
    assert found["slow_rank"] == {"rank": 1, "compute_ms": near(460), "usual_ms": near(60)}
    assert "rank 1 with tersum-status" in found["advice"]["action"]


@pytest.mark.parametrize(
    "job", [{"compressor": "plugin:x=1"}, {"entry": "sync", "compressor": "diloco:steps=2"}]
)
def test_another_method_is_predicted_from_its_bytes(plan, job):
    found = plan(timeline(gradients=4000, ratio=0.05, **job), *NETWORK)
    assert found["job"]["predicted_step_ms"] == near(260) and found["advice"]["settings"] == []


@pytest.mark.parametrize("missing", ["arguments", "gradients"])
def test_an_incomplete_timeline_is_read(plan, missing):
    events = timeline(batches=(3, 3))
    if missing == "gradients":
        events = [event for event in events if event["cat"] != "gradient"]
    else:
        events = [{**event, "args": {}} if event["cat"] == "step" else event for event in events]
    job = plan(events, *NETWORK)["job"]
    assert (job["sent_micro_batches"], job["predicted_step_ms"]) == (near(3), near(360))


@pytest.mark.parametrize("value", [-1, 1e300, "three"])
def test_an_impossible_step_is_refused(text, value):
    events = timeline()
    events[0]["args"]["micro_batches"] = value
    assert text(events, *NETWORK, check=False).startswith("tersum-plan: ")


@pytest.mark.long
def test_all_ranks_measure_the_compressor_of_the_job(text):
    output = text(lean(), "-c", "fp16", "--schedules", ranks=2)
    assert "at a measured" in output and "preset:lean" in output.split("step time (ms)")[1]
