"""Each way to start a job, by its own command, with the wheel and TERSUM_AUTO. run.sh runs this."""

import json
import re

import pytest
from linked_hosts import FIRST_HOST
from starting import JOB, LLAMAFACTORY, MACHINES, PORT, PROGRAMS, limit_link, start

TORCHRUN = f"torchrun --nnodes 2 --node-rank NODE --master-addr {FIRST_HOST} --master-port {PORT}"
TRAINER = {
    "model_name_or_path": "model",
    "output_dir": "output",
    "max_steps": 30,
    "per_device_train_batch_size": 1,
    "learning_rate": 2e-5,
    "use_cpu": True,
    "bf16": False,
    "save_strategy": "no",
    "report_to": "none",
}
RECIPE = {"stage": "pt", "do_train": True, "finetuning_type": "full", "cutoff_len": 32}
RECIPE.update(TRAINER, dataset="text", dataset_dir=".", overwrite_output_dir=True)
FILES = {
    "recipe.yaml": json.dumps(RECIPE),
    "sft.yaml": json.dumps({**TRAINER, "dataset_name": "data", "loss_type": "nll"}),
    "hostfile": "node1 slots=1\nnode2 slots=1\n",
}
RANKS = {**JOB, "RANK": "NODE", "WORLD_SIZE": "2"}
# The environment, the command, and what the starter itself needs in variables.
STARTERS = {
    "torchrun": ("trl", f"{TORCHRUN} {PROGRAMS}/train.py", {}),
    "accelerate": (
        "trl",
        f"accelerate launch --multi_gpu {MACHINES} {PROGRAMS}/train.py accelerate",
        {"ACCELERATE_USE_CPU": "1"},
    ),
    "deepspeed": (
        "trl",
        f"deepspeed --hostfile hostfile --no_ssh --node_rank NODE --master_addr {FIRST_HOST} "
        f"{PROGRAMS}/train.py deepspeed",
        {"DS_ACCELERATOR": "cpu"},
    ),
    "submitit": ("trl", f"python {PROGRAMS}/submit.py", RANKS),
    "workers": ("trl", f"python {PROGRAMS}/worker.py", {}),
    "trl": ("trl", f"trl sft --config sft.yaml --multi_gpu {MACHINES}", {}),
    "llamafactory": ("llamafactory", "llamafactory-cli train recipe.yaml", LLAMAFACTORY),
    "torchtitan": (
        "torchtitan",
        f"{TORCHRUN} -m torchtitan.train --module titan_recipe --config tiny",
        {},
    ),
}


def sent_by(nodes):
    counters = [node.run("cat /proc/net/dev").partition("eth0:")[2].split() for node in nodes]
    return sum(int(one[8]) for one in counters)


def train(nodes, starter, **more):
    """Returns the bytes that both hosts have sent, and their output."""
    for name, text in FILES.items():
        (nodes[0].cluster.folder / name).write_text(text)
    before, processes = sent_by(nodes), start(nodes, *STARTERS[starter], **more)
    for number, node in enumerate(nodes if starter == "workers" else ()):
        processes[number].wait_for("waiting for a driver")
        (order := node.cluster.folder / "order").write_text(
            json.dumps({**RANKS, "RANK": f"{number}"})
        )
        order.rename(f"{order}-{node.name}.json")
    output = "".join(process.end() for process in processes)
    return sent_by(nodes) - before, output


@pytest.mark.parametrize("starter", STARTERS)
def test_the_variable_alone_leaves_a_quarter_of_the_bytes_or_less(nodes, starter):
    limit_link(nodes, "100mbit")
    ours, output = train(nodes, starter, TERSUM_AUTO="preset:lean")
    trials = re.findall(r"measured with ([\d.]+) MB", output)  # Each host sends that once.
    ours -= len(nodes) * 1e6 * sum(map(float, trials))
    plain, silent = train(nodes, starter)
    print(f"\n{starter}: {ours / plain:.0%} of {plain / 1e6:.0f} MB")
    print(*re.findall("tersum: .*", output), sep="\n")
    assert "to repeat this run: TERSUM_COMPRESSOR=preset:lean" in output
    assert "tersum:" not in silent
    assert plain > 20e6 and ours <= plain / 4
