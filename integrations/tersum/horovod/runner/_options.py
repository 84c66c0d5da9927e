"""Translates the options of horovodrun and horovod.run() into a command of tersum-run."""

from __future__ import annotations

import os
from typing import Any

from tersum._paths import program

_FLAGS = {
    "num_proc": "--ranks",
    "hosts": "--hosts",
    "hostfile": "--hostfile",
    "ssh_port": "--ssh-port",
    "ssh_identity_file": "--ssh-identity-file",
    "output_filename": "--output-folder",
}
_VARIABLES = {
    "timeline_filename": "HOROVOD_TIMELINE",
    "no_stall_check": "HOROVOD_STALL_CHECK_DISABLE",
    "stall_check_warning_time_seconds": "HOROVOD_STALL_CHECK_TIME_SECONDS",
    "gloo_timeout_seconds": "HOROVOD_GLOO_TIMEOUT_SECONDS",
    "log_level": "HOROVOD_LOG_LEVEL",
    "elastic_timeout": "HOROVOD_ELASTIC_TIMEOUT",
}
_WITH_MPIRUN = "Tersum does not start MPI. Run mpirun with these arguments yourself"
_REFUSED = {
    "host_discovery_script": "name the hosts with -H and add --min-np, or let each new host join "
    "the job with `tersum-run --elastic --horovod --listen ... --join ...`",
    "mpi_args": _WITH_MPIRUN,
    "binding_args": _WITH_MPIRUN,
    "jsrun": "start the ranks with -H, mpirun or srun",
}


def _flag(name: str) -> str:
    return "--" + name.replace("_", "-")


def translate(given: dict[str, Any]) -> tuple[list[str], dict[str, str], str]:
    """Returns the command up to the program, its environment, and a notice of ignored options.

    The keys of `given` are horovodrun's long options, with underscores. Raises ValueError for
    those that Tersum refuses.
    """
    options = {name: value for name, value in given.items() if value is not None}
    for name, remedy in _REFUSED.items():
        if options.pop(name, None):
            raise ValueError(f"{_flag(name)} is not supported: {remedy}")
    command = [str(program("tersum-run")), "--horovod"]
    command += [f"{flag}={options.pop(name)}" for name, flag in _FLAGS.items() if name in options]
    variables = {"PYTHONUNBUFFERED": "1", **os.environ}
    for name in _VARIABLES.keys() & options.keys():
        variables[_VARIABLES[name]] = str(options.pop(name))
    if "fusion_threshold_mb" in options:
        variables["HOROVOD_FUSION_THRESHOLD"] = str(options.pop("fusion_threshold_mb") << 20)
    if options.pop("tcp", False):
        variables.update(TERSUM_TRANSPORT="tcp", NCCL_IB_DISABLE="1")
    if seconds := options.pop("start_timeout", variables.pop("HOROVOD_START_TIMEOUT", None)):
        if not str(seconds).isdecimal():
            raise ValueError(f"the start timeout '{seconds}' must be a whole number of seconds")
        variables["TERSUM_JOIN_TIMEOUT_MS"] = str(1000 * int(seconds))
        command.append(f"--timeout-start={1000 * int(seconds)}")
    if interfaces := options.pop("network_interfaces", options.pop("network_interface", None)):
        names = interfaces if isinstance(interfaces, str) else ",".join(interfaces)
        variables["NCCL_SOCKET_IFNAME"] = names  # Tersum tries these first.
        if "," not in names:
            variables["TERSUM_INTERFACE"] = names
    if "min_num_proc" in options:
        fewest = options.pop("min_num_proc")
        if not 1 <= fewest <= given["num_proc"]:
            raise ValueError(f"--min-np {fewest} must be from 1 to -np {given['num_proc']}")
        variables["HOROVOD_ELASTIC_MIN_RANKS"] = str(fewest)
        command += ["--elastic", f"--max-restarts={options.pop('reset_limit', -1)}"]
    silent = ("verbose", "disable_cache")
    ignored = [_flag(name) for name, value in options.items() if value and name not in silent]
    notice = f"Tersum ignores {', '.join(ignored)}" if ignored else ""
    return [*command, "--"], variables, notice
