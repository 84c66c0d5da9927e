"""The sharded recipes of four trainers, as in their examples, but for a tiny model and 4 steps.

Each function takes the folder for the output, and a checkpoint or None. It returns the environment,
the command, the variables of the starter, and the files to write.
"""

from linked_hosts import FIRST_HOST
from starting import LLAMAFACTORY, MACHINES, NODES, PORT

STEPS, SAVED = 4, 2
COMMON = {
    "max_steps": STEPS,
    "gradient_accumulation_steps": 2,
    "learning_rate": 2e-5,
    "bf16": True,
    "logging_steps": 1,
    "eval_steps": SAVED,
    "save_steps": SAVED,
}
TRAINER = {
    **COMMON,
    "per_device_train_batch_size": 1,
    "per_device_eval_batch_size": 4,
    "eval_strategy": "steps",
    "report_to": "none",
}


def zero(stage, **more):
    automatic = ["train_batch_size", "train_micro_batch_size_per_gpu", "gradient_clipping"]
    options = {"stage": stage, "overlap_comm": False, "contiguous_gradients": True}
    if stage == 2:
        options.update(allgather_bucket_size=5e8, reduce_bucket_size=5e8, reduce_scatter=True)
        options.update(allgather_partitions=True, round_robin_gradients=True)
    else:
        sizes = ["stage3_prefetch_bucket_size", "stage3_param_persistence_threshold"]
        options.update(dict.fromkeys(["reduce_bucket_size", *sizes], "auto"))
        options.update(stage3_gather_16bit_weights_on_model_save=True)
    return {
        **dict.fromkeys([*automatic, "gradient_accumulation_steps"], "auto"),
        "zero_allow_untested_optimizer": True,
        "bf16": {"enabled": "auto"},
        "zero_optimization": {**options, **more},
    }


def llamafactory(how, output, checkpoint):
    recipe = {**TRAINER, "model_name_or_path": "model", "output_dir": output, "do_train": True}
    recipe.update(stage="pt", finetuning_type="full", dataset="text", dataset_dir=".")
    recipe.update(cutoff_len=32, val_size=8, resume_from_checkpoint=checkpoint)
    if how == "fsdp2":
        recipe.update(fsdp="full_shard auto_wrap", fsdp_config={"fsdp_version": 2})
        files = {}
    else:
        recipe.update(deepspeed="zero.json")
        files = {"zero.json": zero(int(how[-1]))}
    command = "llamafactory-cli train recipe.yaml"
    variables = {**LLAMAFACTORY, "FSDP_STATE_DICT_TYPE": "FULL_STATE_DICT"}
    return "llamafactory", command, variables, {"recipe.yaml": recipe, **files}


def axolotl(how, output, checkpoint):
    recipe = {**COMMON, "base_model": "model", "output_dir": output, "sequence_len": 64}
    recipe.update(datasets=[{"path": "data/train.jsonl", "ds_type": "json", "type": "completion"}])
    recipe.update(val_set_size=8, micro_batch_size=1, eval_batch_size=4, dataset_num_proc=1)
    recipe.update(optimizer="adamw_torch", warmup_steps=0, resume_from_checkpoint=checkpoint)
    files = {}
    if how == "fsdp2":
        sharding = {
            "auto_wrap_policy": "TRANSFORMER_BASED_WRAP",
            "transformer_layer_cls_to_wrap": "LlamaDecoderLayer",
            "state_dict_type": "FULL_STATE_DICT",
            "reshard_after_forward": True,
        }
        recipe.update(fsdp_version=2, fsdp_config=sharding)
    else:
        recipe.update(deepspeed="zero.json")
        limits = {"stage3_max_live_parameters": 0, "stage3_max_reuse_distance": 0}
        files = {"zero.json": zero(3, overlap_comm=True, **limits)}
    command = "axolotl train recipe.yaml --launcher torchrun -- --nnodes 2 --node_rank NODE"
    command += f" --master_addr {FIRST_HOST} --master_port {PORT} --rdzv_backend static"
    return "axolotl", command, {}, {"recipe.yaml": recipe, **files}


def swift(how, output, checkpoint):
    options = {**TRAINER, "model": "model", "model_type": "llama", "template": "default"}
    options.update(tuner_type="full", torch_dtype="bfloat16", deepspeed=how, max_length=256)
    options.update(dataset="data/train.jsonl", split_dataset_ratio=0.016, dataloader_num_workers=0)
    options.update(output_dir=output, add_version=False, check_model=False)
    if checkpoint:
        options.update(resume_from_checkpoint=checkpoint)
    command = " ".join(["swift pt", *(f"--{name} {value}" for name, value in options.items())])
    return "swift", command, NODES, {}


def trl(how, output, checkpoint):
    recipe = {**TRAINER, "model_name_or_path": "model", "output_dir": output, "dtype": "bfloat16"}
    recipe.update(dataset_name="data", loss_type="nll", use_peft=True)
    recipe.update(resume_from_checkpoint=checkpoint)
    command = f"trl sft --config recipe.yaml --accelerate_config {how} {MACHINES}"
    return "trl", command, {}, {"recipe.yaml": recipe}


RECIPES = {
    "llamafactory-zero2": (llamafactory, "zero2"),
    "llamafactory-zero3": (llamafactory, "zero3"),
    "llamafactory-fsdp2": (llamafactory, "fsdp2"),
    "axolotl-zero3": (axolotl, "zero3"),
    "axolotl-fsdp2": (axolotl, "fsdp2"),
    "swift-zero2": (swift, "zero2"),
    "trl-zero3-lora": (trl, "zero3"),
}
