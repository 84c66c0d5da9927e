"""Writes a tiny Llama, a tokenizer of bytes and a text into the current folder."""

import argparse
import json
from pathlib import Path

import torch
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

letters = ["<s>", "</s>", "<pad>", *sorted(pre_tokenizers.ByteLevel.alphabet())]
tokenizer = Tokenizer(models.BPE({one: index for index, one in enumerate(letters)}, []))
tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
tokenizer.decoder = decoders.ByteLevel()
tokens = {"bos_token": "<s>", "eos_token": "</s>", "pad_token": "<pad>"}
PreTrainedTokenizerFast(tokenizer_object=tokenizer, **tokens).save_pretrained("model")

torch.manual_seed(0)
sizes = {"hidden_size": 128, "intermediate_size": 384, "num_hidden_layers": 2}
config = LlamaConfig(vocab_size=len(letters), num_attention_heads=4, eos_token_id=1, **sizes)
LlamaForCausalLM(config).save_pretrained("model")

text = " ".join(Path(argparse.__file__).read_text().split())
lines = [json.dumps({"text": text[at : at + 60]}) for at in range(0, 30_000, 60)]
for name in "data/train.jsonl", "tests/assets/c4_test/data.json":  # torchtitan reads the second
    Path(name).parent.mkdir(parents=True)
    Path(name).write_text("\n".join(lines))
Path("data/test.jsonl").write_text("\n".join(lines[:8]))
described = {"text": {"file_name": "data/train.jsonl", "columns": {"prompt": "text"}}}
Path("dataset_info.json").write_text(json.dumps(described))
