"""Submits this host's task with submitit's local executor, which stands in for Slurm."""

import submitit
from train import train

executor = submitit.LocalExecutor("logs")
executor.update_parameters(timeout_min=4)
job = executor.submit(train)
try:
    job.result()
finally:
    print(job.stderr())
