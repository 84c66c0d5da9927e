"""examples/torch/fine_tune_sharded.py trains on a user's text, and saves the model."""

import importlib.util
import json
import sys

import pytest
import safetensors
import tokenizers
import torch
import transformers
from places import ROOT
from unchanged import LEAN, TAKEN, run

LINES = "".join(f"Über line {number} stand  two spaces.\n" for number in range(40))


def example():
    spec = importlib.util.spec_from_file_location(
        "it", ROOT / "examples/torch/fine_tune_sharded.py"
    )
    spec.loader.exec_module(module := importlib.util.module_from_spec(spec))
    return module


def make_model(folder):
    """Its output layer is tied to its embedding."""
    tokenizer = tokenizers.ByteLevelBPETokenizer()
    tokenizer.train_from_iterator([""], vocab_size=256, show_progress=False)
    transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer._tokenizer).save_pretrained(
        folder
    )
    sizes = {"vocab_size": 256, "n_positions": 16, "n_embd": 96, "n_layer": 1, "n_head": 1}
    config = transformers.GPT2Config(**sizes, bos_token_id=0, eos_token_id=0)
    transformers.GPT2LMHeadModel(config).save_pretrained(folder)


def fine_tunes(rank, *words):
    sys.argv = ["fine_tune_sharded.py", *map(str, words)]
    torch.cuda.is_available = lambda: False
    torch.distributed.barrier = lambda: None  # The example has destroyed the group by then.
    example().main()


@pytest.mark.long
def test_the_saved_model_has_learnt_the_text_and_is_still_tied(tmp_path):
    names = "a model", "my text.txt", "the result", "figures.json"
    model, text, output, figures = (tmp_path / name for name in names)
    make_model(model)
    text.write_text(LINES, "utf-8-sig", newline="\r\n")
    words = "--model", model, "--text", text, "--output", output, "--json", figures
    words += "--length", 16, "--steps", 6, "--rate", 0.01
    assert TAKEN in run(fine_tunes, *words, auto=LEAN, backend=None).said

    saved = transformers.AutoModelForCausalLM.from_pretrained(output)
    assert saved.lm_head.weight is saved.transformer.wte.weight
    assert saved.config.architectures == ["GPT2LMHeadModel"]
    with safetensors.safe_open(output / "model.safetensors", "pt") as file:
        assert "lm_head.weight" not in list(file.keys())
    tokens = transformers.AutoTokenizer.from_pretrained(output).encode(LINES)
    held_out, _ = example().split(tokens, 16, 2, 2)
    losses = json.loads(figures.read_text())
    assert losses["after"] < losses["before"] - 0.3
    assert saved(held_out, labels=held_out).loss.item() == pytest.approx(losses["after"], abs=0.02)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_a_text_keeps_its_lines_and_spaces(tmp_path, encoding, newline):
    (tmp_path / "text").write_text(LINES * 2, encoding, newline=newline)
    assert example().read_text(tmp_path / "text") == LINES * 2


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32", "utf-32-le"])
def test_a_text_with_nul_bytes_is_refused(tmp_path, encoding):
    (tmp_path / "text").write_text("ASCII without a byte order mark is valid UTF-8.", encoding)
    with pytest.raises(SystemExit, match="NUL bytes" if encoding.endswith("e") else "UTF-8"):
        example().read_text(tmp_path / "text")


def test_a_text_that_cannot_serve_is_refused_with_the_reason(tmp_path):
    module = example()
    (tmp_path / "latin").write_text(LINES, "latin-1")
    for name, words in ("latin", "not plain text in UTF-8"), ("missing", "Cannot read .*missing"):
        with pytest.raises(SystemExit, match=words):
            module.read_text(tmp_path / name)
    for count in 0, 95:
        with pytest.raises(SystemExit, match=f"it has {count} tokens, and 2 ranks need 96"):
            module.split([0] * count, 16, 2, 2)
    assert [len(one) for one in module.split([0] * 96, 16, 2, 2)] == [2, 4]
