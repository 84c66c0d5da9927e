"""DeepSpeed's usual loop, with ZeRO 2."""

import sys

import deepspeed
import torch
from options import parse
from small_gpt import SmallGpt, batch, write_result

options = parse("teachers")
sys.modules["deepspeed.comm.torch"].build_shm_op = lambda: None  # no all-reduce of its own
deepspeed.init_distributed("gloo", auto_mpi_discovery=False)
model = SmallGpt()
config = {
    "train_micro_batch_size_per_gpu": 2,
    "gradient_clipping": 1.0,
    "zero_optimization": {"stage": 2, "reduce_bucket_size": 100_000},
}
optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config=config)
for stage in (0, 3) if options.teachers else ():
    frozen = {**config, "bf16": {"enabled": True}, "zero_optimization": {"stage": stage}}
    teacher, *_ = deepspeed.initialize(model=torch.nn.Linear(64, 64), config=frozen)
    with torch.no_grad():
        teacher(torch.ones(1, 64, dtype=torch.bfloat16))
if options.resume:
    engine.load_checkpoint(f"{options.folder}/state")
for number in range(engine.global_steps, options.steps):
    engine.backward(engine(batch(number)))
    engine.step()
    if options.save and number == 3:
        engine.save_checkpoint(f"{options.folder}/state")
write_result(options.folder, model)
