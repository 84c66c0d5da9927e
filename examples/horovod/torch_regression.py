"""A plain Horovod program for PyTorch: a small network learns a function of 256 inputs.

horovodrun -np 2 python torch_regression.py
TERSUM_COMPRESSOR=preset:lean horovodrun -np 4 -H a:2,b:2 python torch_regression.py
"""

import horovod.torch as hvd  # type: ignore[import-not-found, import-untyped, unused-ignore]
import torch

hvd.init()
device = torch.device("cuda", hvd.local_rank()) if torch.cuda.is_available() else "cpu"
torch.manual_seed(hvd.rank())  # Each rank draws samples of its own.

layers = torch.nn.Linear(256, 512), torch.nn.ReLU(), torch.nn.Linear(512, 1)
model = torch.nn.Sequential(*layers).to(device)
hvd.broadcast_parameters(model.state_dict(), root_rank=0)
optimizer = hvd.DistributedOptimizer(
    torch.optim.SGD(model.parameters(), lr=0.01), named_parameters=model.named_parameters()
)

for step in range(101):
    inputs = torch.randn(64, 256, device=device)
    loss = torch.nn.functional.mse_loss(model(inputs), inputs.sum(1, keepdim=True) / 16)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    if step % 50 == 0:
        mean_loss = hvd.allreduce(loss.detach())
        if hvd.rank() == 0:
            print(f"step {step}: loss {mean_loss:.3f}")

if hvd.rank() == 0 and hvd.size() > 1 and hasattr(optimizer, "statistics"):  # Tersum adds it.
    counts = optimizer.statistics()
    print(f"sent {counts['sent_bytes'] / counts['dense_bytes']:.1%} of the dense bytes")
