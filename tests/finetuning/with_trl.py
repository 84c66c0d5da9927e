"""TRL's trainers as their users call them, on a tiny Llama. It knows nothing of Tersum."""

import argparse
import os
import random
import sys
from pathlib import Path

import datasets
import peft
import tokenizers
import torch
import transformers
import trl
from meter import Meter
from small_gpt import write_result

sys.path.append(str(Path(__file__).parents[1] / "frameworks/programs"))
from options import take_cpus_for_gpus

WORDS = 509  # a prime, so that shards are uneven

parser = argparse.ArgumentParser()
parser.add_argument("folder")
parser.add_argument("method", choices=["sft", "qlora", "dpo", "grpo"])
parser.add_argument("shard", choices=["fsdp2", "zero3"])
options = parser.parse_args()
os.environ.update(ACCELERATE_BYPASS_DEVICE_MAP="true", HF_HUB_OFFLINE="1")
take_cpus_for_gpus()
transformers.logging.disable_progress_bar()
datasets.disable_progress_bars()
PATH = f"{options.folder}/model-{os.environ['RANK']}"


def text(seed, length):
    first = random.Random(seed).randrange(3, 60)
    return " ".join(f"w{first + 3 * index}" for index in range(length)) + " "


def make_tokenizer():
    words = ["<pad>", "<eos>", "<unk>"] + [f"w{index}" for index in range(3, WORDS)]
    level = tokenizers.models.WordLevel({word: index for index, word in enumerate(words)}, "<unk>")
    inner = tokenizers.Tokenizer(level)
    inner.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    special = {f"{name}_token": f"<{name}>" for name in ("pad", "eos", "unk")}
    return transformers.PreTrainedTokenizerFast(tokenizer_object=inner, **special)


def load(**more):
    transformers.set_seed(0)
    return transformers.AutoModelForCausalLM.from_pretrained(PATH, dtype=torch.bfloat16, **more)


torch.manual_seed(0)
sizes = {"hidden_size": 256, "intermediate_size": 512, "num_hidden_layers": 2}
tokens = {"vocab_size": WORDS, "pad_token_id": 0, "eos_token_id": 1, "bos_token_id": None}
config = transformers.LlamaConfig(**sizes, **tokens, num_attention_heads=4)
transformers.LlamaForCausalLM(config).bfloat16().save_pretrained(PATH)

settings = {"output_dir": options.folder, "max_steps": 4, "per_device_train_batch_size": 2}
settings.update(learning_rate=2e-5, bf16=True, optim="adamw_torch", logging_steps=1)
settings.update(save_strategy="no", report_to="none", disable_tqdm=True)
settings.update(dataloader_pin_memory=False, gradient_checkpointing=False)
if options.shard == "fsdp2":
    settings.update(fsdp=True, fsdp_config={"version": 2, "reshard_after_forward": True})
else:
    automatic = ["gradient_clipping", "train_batch_size", "train_micro_batch_size_per_gpu"]
    zero = {"stage": 3, "reduce_bucket_size": 200_000, "stage3_param_persistence_threshold": 1000}
    settings["deepspeed"] = {"zero_optimization": zero, "bf16": {"enabled": True}}
    settings["deepspeed"].update(dict.fromkeys([*automatic, "gradient_accumulation_steps"], "auto"))

meter, more = Meter(), {}
if options.method in ("sft", "qlora"):
    kind, arguments = trl.SFTTrainer, trl.SFTConfig(**settings, loss_type="nll")
    rows, quantisation = [{"text": text(seed, 12)} for seed in range(32)], None
    if options.method == "qlora":
        more["peft_config"] = peft.LoraConfig(r=16, target_modules="all-linear")
        types = {f"bnb_4bit_{name}": torch.bfloat16 for name in ("compute_dtype", "quant_storage")}
        quantisation = transformers.BitsAndBytesConfig(
            load_in_4bit=True, bnb_4bit_quant_type="nf4", **types
        )
    model = load(quantization_config=quantisation)
elif options.method == "grpo":
    arguments = trl.GRPOConfig(**settings, num_generations=2, max_completion_length=4, beta=0.1)
    kind, model, rows = trl.GRPOTrainer, load(), [{"prompt": text(seed, 4)} for seed in range(32)]
    more["reward_funcs"] = lambda completion_ids, **_: [sum(ids) / WORDS for ids in completion_ids]
else:
    arguments = trl.DPOConfig(**settings)
    kind, model, more["ref_model"] = trl.DPOTrainer, load(), load()
    names = "prompt", "chosen", "rejected"
    rows = [{name: text(3 * i + k, 5) for k, name in enumerate(names)} for i in range(32)]
more.update(train_dataset=datasets.Dataset.from_list(rows), processing_class=make_tokenizer())
trainer = kind(model, args=arguments, callbacks=[meter], **more)
reference = Meter()
if options.method == "dpo":
    trainer.ref_model.register_forward_pre_hook(reference.on_step_begin, prepend=True)
    trainer.ref_model.register_forward_hook(reference.on_step_end)
trainer.train()
logged = [line for line in trainer.state.log_history if "grad_norm" in line]
losses, norms = ([float(line[key]) for line in logged] for key in ("loss", "grad_norm"))
counted = {"bytes": meter.steps, "reference_bytes": reference.steps}
write_result(options.folder, trainer.model, losses=losses, norms=norms, **counted)
