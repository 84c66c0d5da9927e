"""Fine-tunes distilgpt2 on Python's language reference, with Hugging Face's Trainer.

The program knows nothing of Tersum. One variable compresses its gradients, and the second makes
one machine act as two hosts with a slow link:

    TERSUM_AUTO=preset:lean TERSUM_EMULATE=100mbit torchrun --nproc_per_node=2 fine_tune.py

With --shard, Tersum also spares the weights that have not changed.
"""

import argparse
import pydoc_data.topics
from typing import Any

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments, set_seed

LENGTH = 64  # tokens of a sample
SHARDING: dict[str, dict[str, Any]] = {
    "fsdp2": {"fsdp": True, "fsdp_config": {"version": 2, "reshard_after_forward": True}},
    "zero3": {
        "deepspeed": {
            "zero_optimization": {"stage": 3, "reduce_bucket_size": "auto"},
            "bf16": {"enabled": "auto"},
            "gradient_clipping": "auto",
            "train_batch_size": "auto",
        }
    },
}


def samples(name: str) -> list[dict[str, torch.Tensor]]:
    """The text in pieces. Paragraphs that it repeats count once."""
    text = "\n\n".join(pydoc_data.topics.topics.values())
    paragraphs = dict.fromkeys(" ".join(paragraph.split()) for paragraph in text.split("\n\n"))
    tokenizer = AutoTokenizer.from_pretrained(name)
    tokens = torch.tensor(tokenizer("\n".join(paragraphs), verbose=False)["input_ids"])
    return [{"input_ids": row, "labels": row} for row in tokens.unfold(0, LENGTH, LENGTH)]


def main() -> None:
    """Prints the loss on held-out pieces, before and after."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default="distilbert/distilgpt2", help="a name or a folder")
    parser.add_argument("--steps", type=int, default=60)
    parser.add_argument("--batch", type=int, default=2, help="samples of a rank in a step")
    parser.add_argument("--output", default="fine-tuned", help="the Trainer's folder")
    parser.add_argument("--rate", type=float, default=1e-4, help="the learning rate")
    parser.add_argument("--held-out", type=int, help="evaluates only so many samples")
    parser.add_argument("--shard", choices=SHARDING, help="in bf16; without it, DDP in fp32")
    parser.add_argument("--lora", action="store_true", help="trains adapters of rank 8")
    parser.add_argument("--save", type=int, default=0, help="a checkpoint every so many steps")
    parser.add_argument("--resume", help="a checkpoint's folder")
    options = parser.parse_args()

    data = samples(options.model)
    arguments = TrainingArguments(
        options.output,
        use_cpu=not (options.shard or torch.cuda.is_available()),
        bf16=bool(options.shard),
        max_steps=options.steps,
        per_device_train_batch_size=options.batch,
        per_device_eval_batch_size=4,
        learning_rate=options.rate,
        eval_on_start=True,
        save_strategy="steps" if options.save else "no",
        save_steps=options.save,
        report_to="none",
        disable_tqdm=True,
        logging_steps=20,
        **SHARDING.get(options.shard, {}),
    )
    set_seed(arguments.seed)
    model: Any = AutoModelForCausalLM.from_pretrained(options.model)
    if options.lora:
        from peft import LoraConfig, get_peft_model

        model = get_peft_model(model, LoraConfig(task_type="CAUSAL_LM", r=8))
    trainer = Trainer(
        model,
        arguments,
        train_dataset=[sample for i, sample in enumerate(data) if i % 32],
        eval_dataset=data[::32][: options.held_out],
    )
    trainer.train(options.resume)
    before = trainer.state.log_history[0]["eval_loss"]
    after = trainer.evaluate()["eval_loss"]
    if trainer.is_world_process_zero():
        print(f"held-out loss: {before:.4f} before, {after:.4f} after")


if __name__ == "__main__":
    main()
