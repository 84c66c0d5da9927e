"""Fine-tunes a small Llama, with evaluations and a checkpoint. It knows nothing of Tersum."""

import argparse
import importlib
from pathlib import Path

import torch
import torch.distributed as dist
import transformers
from small_gpt import batch, write_result
from torch.distributed import fsdp
from torch.distributed.device_mesh import init_device_mesh

MICRO_BATCHES, STEPS, SAVED = 4, 3, 2

parser = argparse.ArgumentParser()
parser.add_argument("folder", type=Path)
parser.add_argument("kind", choices=["fsdp2", "zero3"])
parser.add_argument("--device", default="cpu")
parser.add_argument("--resume", action="store_true")
options = parser.parse_args()
device, is_zero = torch.device(options.device), options.kind == "zero3"

dist.init_process_group("gloo" if device.type == "cpu" else "simnccl")
config = transformers.LlamaConfig(
    vocab_size=128,
    hidden_size=128,
    intermediate_size=384,
    num_hidden_layers=2,
    num_attention_heads=2,
    use_cache=False,
)
torch.manual_seed(0)
model = llama = transformers.LlamaForCausalLM(config).to(device)
size = sum(parameter.numel() for parameter in llama.parameters())
if not is_zero:
    mesh = init_device_mesh(device.type, (dist.get_world_size(),))
    for module in (*llama.model.layers, llama):
        fsdp.fully_shard(module, mesh=mesh, mp_policy=fsdp.MixedPrecisionPolicy(torch.bfloat16))
optimizer = torch.optim.AdamW(llama.parameters(), 1e-4)
if is_zero:
    settings = {
        "train_micro_batch_size_per_gpu": 2,
        "gradient_accumulation_steps": MICRO_BATCHES,
        "gradient_clipping": 1.0,
        "bf16": {"enabled": True},
        "zero_optimization": {  # as the Trainer fills in "auto"
            "stage": 3,
            "reduce_bucket_size": config.hidden_size**2,
            "stage3_prefetch_bucket_size": int(0.9 * config.hidden_size**2),
            "stage3_param_persistence_threshold": 10 * config.hidden_size,
        },
    }
    deepspeed = importlib.import_module("frameworks.engines").deepspeed()
    model = deepspeed.initialize(model=llama, optimizer=optimizer, config=settings)[0]


def loss_of(number):
    text = batch(number).to(device)
    return model(input_ids=text, labels=text).loss


def evaluate():
    model.eval()
    with torch.no_grad():
        loss = loss_of(STEPS * MICRO_BATCHES).item()
    model.train()
    if not is_zero:
        model.reshard()
    return loss


def train_a_step(step):
    for micro in range(MICRO_BATCHES):
        loss = loss_of(step * MICRO_BATCHES + micro)
        if is_zero:
            model.backward(loss)
            model.step()
        else:
            (loss / MICRO_BATCHES).backward()
    if not is_zero:
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()


own_file = options.folder / f"saved-{dist.get_rank()}.pt"
if options.resume and is_zero:
    model.load_checkpoint(options.folder)
elif options.resume:
    weights, state = torch.load(own_file, weights_only=False)
    model.load_state_dict(weights)
    optimizer.load_state_dict(state)

losses = [evaluate()]
for step in range(SAVED if options.resume else 0, STEPS):
    train_a_step(step)
    if step + 1 == SAVED:
        losses.append(evaluate())
        if is_zero:
            model.save_checkpoint(options.folder)
        else:
            torch.save((model.state_dict(), optimizer.state_dict()), own_file)
losses.append(evaluate())

write_result(options.folder, llama, losses=losses, size=size, passes=STEPS * MICRO_BATCHES)
dist.barrier()
