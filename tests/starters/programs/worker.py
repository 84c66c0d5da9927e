"""A worker as Ray has them: it runs before any job exists, and learns its rank from a driver."""

import json
import os
import time
from pathlib import Path

from train import train

print("waiting for a driver", flush=True)
order = Path(f"order-{os.uname().nodename}.json")
while not order.exists():
    time.sleep(0.05)
os.environ.update(json.loads(order.read_text()))
order.unlink()
train()
