"""What TERSUM_AUTO does with the memory and the links of GPUs."""

import functools

import pytest
from launching import SHARED, launch

LEAN, SLOW, MIB = "preset:lean", "100mbit", 1 << 20


@pytest.fixture
def train(tmp_path, device):
    if device != "simgpu":
        pytest.skip("it changes the size and the links of the simulated GPU")

    def on_gpus(kind, *words, mib=8192, nvlink=1, **more):
        environment = {"SIMGPU_MIB": str(mib), "SIMGPU_NVLINK": str(nvlink), "SIMGPU_DEVICES": "2"}
        words = SHARED / "plain.py", tmp_path, kind, "--device", device, *words
        return launch(*words, device=device, environment=environment, **more)

    return on_gpus


def test_one_host_is_left_alone_only_with_nvlink(train):
    assert "where nothing beats NVLink" in train("ddp", "--steps", 1, auto=LEAN).output
    output = train("ddp", "--steps", 1, auto=LEAN, nvlink=0).output
    assert "takes over" in output and "sees no NVLink" in output and "saves no time" not in output


@pytest.mark.parametrize("kind", ["fsdp1", "fsdp2"])
def test_the_share_moves_to_a_gpu_with_room_after_two_steps(train, kind):
    job = functools.partial(train, kind, hosts="ab", auto=LEAN, emulate=SLOW)
    moved, pinned = job(), job(torch_weights="delta")
    places = [moved.output.index(words) for words in ("step 1", "delta:share=gpu", "step 2")]
    assert places == sorted(places) and "share=gpu" not in pinned.output
    assert moved.hashes == pinned.hashes


@pytest.mark.parametrize(
    ("kind", "hosts", "mib", "words"),
    [
        ("fsdp2", "aabb", 8192, "TERSUM_TORCH_WEIGHTS=delta "),
        ("fsdp2", "aabb", 4096, "TERSUM_COMPRESSOR=preset:lean TERSUM_TORCH_WEIGHTS=none"),
        ("fsdp2", "aabb", 512, "alone and uncompressed, because a step leaves a GPU"),
        ("fsdp1", "ab", 256, "TERSUM_TORCH_WEIGHTS=delta "),
        ("ddp", "aabb", 4096, "TERSUM_COMPRESSOR=preset:lean"),
        ("ddp", "ab", 64, "make 2 steps uncompressed"),
    ],
)
def test_a_job_that_fills_its_gpus_to_95_percent_still_runs(train, kind, hosts, mib, words):
    job = functools.partial(train, kind, hosts=hosts, mib=mib)
    ballast = int(0.95 * mib * MIB) - max(job(plain=True).first["used"])
    result = job("--ballast", ballast, "--steps", 6, auto=LEAN, emulate=SLOW)
    assert min(result.first["used"][2:]) > 0.94 * mib * MIB or "takes over" in result.output
    assert words in result.output and "share=gpu" not in result.output
