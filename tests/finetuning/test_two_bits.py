"""A sharded step of a pretrained model with 2 bits. It downloads distilgpt2."""

from pathlib import Path
from statistics import median

from huggingface_hub import snapshot_download
from launching import launch

PROGRAM = Path(__file__).with_name("with_pretrained.py")
FILES = ["config.json", "model.safetensors", "tokenizer*.json", "vocab.json", "merges.txt"]


def test_the_trainer_learns_on_under_a_thirteenth_of_a_rings_bytes(tmp_path):
    model = snapshot_download("distilbert/distilgpt2", allow_patterns=FILES)
    variables = {"compressor": "preset:tune", "torch_weights": "delta"}
    result = launch(PROGRAM, tmp_path, model, on_hosts=True, **variables).first
    shares = [sent / result["ring_bytes"] for sent in result["bytes"]]
    print("share of a ring's bytes in each step:", *(f"{share:.2%}" for share in shares))
    assert median(shares[-3:]) <= 0.075
    assert result["losses"][-1] < 0.9 * result["losses"][0]
