"""Fine-tunes distilgpt2 on Python's language reference, with Hugging Face's Trainer.

The program knows nothing of Tersum. Its launcher compresses the gradients:

    TERSUM_COMPRESSOR=preset:lean torchrun --nproc_per_node=2 -m tersum.torch fine_tune.py
"""

import argparse
import pydoc_data.topics

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments

LENGTH = 64  # tokens of a sample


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
    options = parser.parse_args()

    data = samples(options.model)
    arguments = TrainingArguments(
        options.output,
        use_cpu=not torch.cuda.is_available(),
        max_steps=options.steps,
        per_device_train_batch_size=options.batch,
        per_device_eval_batch_size=4,
        learning_rate=1e-4,
        eval_on_start=True,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
        logging_steps=20,
    )
    trainer = Trainer(
        AutoModelForCausalLM.from_pretrained(options.model),
        arguments,
        train_dataset=[sample for i, sample in enumerate(data) if i % 32],
        eval_dataset=data[::32],
    )
    trainer.train()
    before = trainer.state.log_history[0]["eval_loss"]
    after = trainer.evaluate()["eval_loss"]
    if trainer.is_world_process_zero():
        print(f"held-out loss: {before:.4f} before, {after:.4f} after")


if __name__ == "__main__":
    main()
