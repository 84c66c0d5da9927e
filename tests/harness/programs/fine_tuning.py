"""Fine-tunes a small Llama, with evaluations and a checkpoint. It knows nothing of Tersum."""

import argparse
import contextlib
import importlib
from pathlib import Path

import torch
import torch.distributed as dist
import transformers
from small_gpt import batch, write_result
from torch.distributed import fsdp
from torch.distributed.device_mesh import init_device_mesh

STEPS, SAVED = 3, 2

parser = argparse.ArgumentParser()
parser.add_argument("folder", type=Path)
parser.add_argument("kind", choices=["ddp", "fsdp2", "zero2", "zero3"])
parser.add_argument("--device", default="cpu")
parser.add_argument("--resume", action="store_true")
parser.add_argument("--words", type=int, default=128, help="with more, the head is tied")
parser.add_argument("--rate", type=float, default=1e-4, help="the learning rate")
parser.add_argument("--micro-batches", type=int, default=4)
parser.add_argument("--bucket", type=int, default=128**2, help="of ZeRO; 0 leaves the default")
parser.add_argument("--score", type=int, default=0, help="batches that are scored before training")
parser.add_argument("--ballast", type=int, default=0, help="bytes that stand for activations")
parser.add_argument("--lora", action="store_true", help="trains only adapters")
parser.add_argument("--leaf", action="store_true", help="makes each layer a leaf module of ZeRO 3")
options = parser.parse_args()
MICRO_BATCHES = options.micro_batches
device, is_zero = torch.device(options.device), options.kind.startswith("zero")

dist.init_process_group("gloo" if device.type == "cpu" else "simnccl")
config = transformers.LlamaConfig(
    vocab_size=options.words,
    hidden_size=128,
    intermediate_size=384,
    num_hidden_layers=2,
    num_attention_heads=2,
    use_cache=False,
    tie_word_embeddings=options.words > 128,
)
torch.manual_seed(0)
model = llama = transformers.LlamaForCausalLM(config).to(device)
if options.lora:
    peft = importlib.import_module("peft")
    peft.inject_adapter_in_model(peft.LoraConfig(r=2, target_modules="all-linear"), llama)
    if options.leaf:
        llama.enable_input_require_grads()
size = sum(parameter.numel() for parameter in llama.parameters())
if options.kind == "ddp":
    model = torch.nn.parallel.DistributedDataParallel(llama)
elif options.kind == "fsdp2":
    mesh = init_device_mesh(device.type, (dist.get_world_size(),))
    for module in (*llama.model.layers, llama):
        fsdp.fully_shard(module, mesh=mesh, mp_policy=fsdp.MixedPrecisionPolicy(torch.bfloat16))
optimizer = torch.optim.AdamW([p for p in llama.parameters() if p.requires_grad], options.rate)
if is_zero:
    settings = {
        "train_micro_batch_size_per_gpu": 2,
        "gradient_accumulation_steps": MICRO_BATCHES,
        "gradient_clipping": 1.0,
        "bf16": {"enabled": True},
        "zero_optimization": {  # as the Trainer fills in "auto"
            "stage": int(options.kind[-1]),
            **({"reduce_bucket_size": options.bucket} if options.bucket else {}),
            **({"leaf_module": {"classes": ["LlamaDecoderLayer"]}} if options.leaf else {}),
            "stage3_prefetch_bucket_size": int(0.9 * config.hidden_size**2),
            "stage3_param_persistence_threshold": 10 * config.hidden_size,
        },
    }
    deepspeed = importlib.import_module("engines").deepspeed()
    model = deepspeed.initialize(model=llama, optimizer=optimizer, config=settings)[0]


def loss_of(number):
    text = batch(number)[:, : None if options.words == 128 else 3].to(device)
    return model(input_ids=text, labels=text).loss


def evaluate():
    model.eval()
    with torch.no_grad():
        loss = loss_of(STEPS * MICRO_BATCHES).item()
    model.train()
    if options.kind == "fsdp2":
        model.reshard()
    return loss


def train_a_step(step):
    for micro in range(MICRO_BATCHES):
        is_local = options.kind == "ddp" and micro + 1 < MICRO_BATCHES
        with model.no_sync() if is_local else contextlib.nullcontext():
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


def kernel_launches():
    """Returns how many kernels this process has launched. Only the simulated GPU counts them."""
    if device.type != "simgpu":
        return 0
    torch.simgpu.synchronize()
    return torch.simgpu.ledger().launches


own_file = options.folder / f"saved-{dist.get_rank()}.pt"
if options.resume and is_zero:
    model.load_checkpoint(options.folder)
elif options.resume:
    weights, state = torch.load(own_file, weights_only=False)
    model.load_state_dict(weights)
    optimizer.load_state_dict(state)

for _ in range(options.score):
    evaluate()
losses = [evaluate()]
ballast = torch.empty(options.ballast, dtype=torch.uint8, device=device)
for step in range(SAVED if options.resume else 0, STEPS):
    before = kernel_launches()
    train_a_step(step)
    launches = kernel_launches() - before
    if step + 1 == SAVED:
        losses.append(evaluate())
        if is_zero:
            model.save_checkpoint(options.folder)
        else:
            torch.save((model.state_dict(), optimizer.state_dict()), own_file)
losses.append(evaluate())

peak = 0 if device.type == "cpu" else torch.accelerator.max_memory_allocated()
passes = STEPS * MICRO_BATCHES
counts = {"size": size, "steps": STEPS, "passes": passes, "peak": peak, "launches": launches}
write_result(options.folder, llama, losses=losses, **counts)
dist.barrier()
