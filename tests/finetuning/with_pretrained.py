"""The Trainer fine-tunes a GPT-2 under FSDP2 in bf16. It knows nothing of Tersum."""

import inspect
import runpy
import sys
from pathlib import Path

import transformers
from meter import Meter
from small_gpt import write_result

sys.path.append(str(Path(__file__).parents[1] / "frameworks/programs"))
from options import take_cpus_for_gpus

LENGTH = 8

folder, path = sys.argv[1:]
take_cpus_for_gpus()
transformers.logging.disable_progress_bar()
transformers.set_seed(0)
text = inspect.getsource(runpy)[:2000]
tokens = transformers.AutoTokenizer.from_pretrained(path)(text, return_tensors="pt")["input_ids"]
rows = [{"input_ids": row, "labels": row} for row in tokens[0].unfold(0, LENGTH, LENGTH)[:2]]
model = transformers.AutoModelForCausalLM.from_pretrained(path)

# The root stays gathered for the backward pass, and the blocks are gathered again. Each of two
# hosts sends half of the 2 bytes of an element, for each gather and for the gradients.
elements = 2 * model.num_parameters() + sum(one.numel() for one in model.transformer.h.parameters())

settings = {"max_steps": 10, "per_device_train_batch_size": 1, "learning_rate": 2e-5}
settings.update(lr_scheduler_type="constant", bf16=True, logging_steps=1, save_strategy="no")
settings.update(report_to="none", disable_tqdm=True, dataloader_pin_memory=False)
settings.update(fsdp=True, fsdp_config={"version": 2, "reshard_after_forward": True})
meter, arguments = Meter(), transformers.TrainingArguments(folder, **settings)
trainer = transformers.Trainer(model, arguments, train_dataset=rows, callbacks=[meter])
trainer.train()
losses = [float(line["loss"]) for line in trainer.state.log_history if "loss" in line]
write_result(folder, trainer.model, losses=losses, bytes=meter.steps, ring_bytes=elements)
