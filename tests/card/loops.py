"""Has the model, the data and the training loop that the programs share."""

import os

import torch
import torch.distributed as dist
import transformers
from recording import record
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.nn.parallel import DistributedDataParallel

ON_GPU = torch.cuda.is_available()
DEVICE = torch.device("cuda:0" if ON_GPU else "cpu")
# Most gradients are below this epsilon, so AdamW acts like SGD with momentum. It then neither hides
# a wrong scale nor amplifies rounding.
RATE, EPSILON = 2e-4, 1e-3
MAX_NORM = 2.0


def llama(layers=4, dtype=torch.float32):
    """Returns the same model on all ranks. For a GPU, four layers make 23 M parameters."""
    width, inner, vocabulary = (640, 1792, 2048) if ON_GPU else (128, 256, 512)
    config = transformers.LlamaConfig(
        vocab_size=vocabulary,
        hidden_size=width,
        intermediate_size=inner,
        num_hidden_layers=layers,
        num_attention_heads=width // 64,
        use_cache=False,
    )
    torch.manual_seed(0)
    return transformers.AutoModelForCausalLM.from_config(config, dtype=dtype).train()


def tokens(seed, rows=4, longer=0):
    """Returns rows that count upwards in an alphabet of 256. A tenth of the tokens is noise."""
    length, generator = (128 if ON_GPU else 16) + longer, torch.Generator().manual_seed(seed)
    clean = torch.randint(256, (rows, 1), generator=generator) + 7 * torch.arange(length)
    noise = torch.randint(256, (rows, length), generator=generator)
    is_noise = torch.rand(rows, length, generator=generator) < 0.1
    return 3 + torch.where(is_noise, noise, clean % 256)


def batch(number, longer=0):
    """Returns this rank's batch of a step, on the device."""
    return tokens(100 * number + dist.get_rank(), longer=longer).to(DEVICE)


def batches(steps):
    """Returns the first batches. They are made at once, because a copy to the GPU waits for it."""
    return [batch(number) for number in range(steps)]


def loader(steps, **options):
    """Returns a DataLoader with this rank's batches, which it pins for a GPU."""
    rows = list(tokens(5000 + int(os.environ["RANK"]), 4 * steps))
    return torch.utils.data.DataLoader(rows, batch_size=4, pin_memory=ON_GPU, **options)


def join(**options):
    """Makes the default process group."""
    dist.init_process_group("nccl" if ON_GPU else "gloo", **options)


def adamw(model):
    """Returns a fused AdamW for the model."""
    return torch.optim.AdamW(model.parameters(), RATE, eps=EPSILON, weight_decay=0, fused=True)


def fsdp2(model, reduce_dtype=torch.float32):
    """Shards the model block by block, to compute in bf16."""
    mesh = dist.init_device_mesh(DEVICE.type, (dist.get_world_size(),))
    for module in (*model.model.layers, model):
        fully_shard(module, mesh=mesh, mp_policy=MixedPrecisionPolicy(torch.bfloat16, reduce_dtype))
    return model


def ddp(model, **options):
    """Wraps the model in DDP, on the device."""
    return DistributedDataParallel(model.to(DEVICE), device_ids=[0] if ON_GPU else None, **options)


def step(model, optimizer, inputs, before_backward=lambda: None):
    """Makes one step in bf16. It does not wait for the GPU, so the CPU runs ahead."""
    is_ddp = isinstance(getattr(model, "_orig_mod", model), DistributedDataParallel)
    with torch.autocast(DEVICE.type, torch.bfloat16, enabled=is_ddp):
        loss = model(input_ids=inputs, labels=inputs).loss
    record.stage.losses.append(loss.detach().clone())
    before_backward()
    loss.backward()
    norm = torch.nn.utils.clip_grad_norm_(model.parameters(), MAX_NORM)
    record.stage.norms.append(norm.full_tensor() if hasattr(norm, "full_tensor") else norm)
    optimizer.step()
    optimizer.zero_grad()


def train_stage(name, model, data, after_step=lambda: None, **options):
    """Trains with a new optimizer, and records that as one stage. `options` are for step()."""
    optimizer = adamw(model)
    record.begin(model, optimizer)
    for inputs in data:
        step(model, optimizer, inputs, **options)
        after_step()
    record.finish(name, model, optimizer)
