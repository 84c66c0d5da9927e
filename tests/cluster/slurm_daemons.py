"""Slurm on two hosts of a cluster."""

import os

from namespaces import wait_until

CONFIGURATION = """
ClusterName=test
SlurmctldHost=node1(10.9.0.1)
SlurmUser=root
AuthType=auth/munge
CredType=cred/munge
AuthInfo=socket={0}/munge.socket
StateSaveLocation={0}
SlurmdSpoolDir={0}/spool-%n
SlurmctldPidFile={0}/slurmctld.pid
SlurmdPidFile={0}/slurmd-%n.pid
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SelectType=select/linear
MpiDefault=none
SlurmdParameters=config_overrides
NodeName=node1 NodeAddr=10.9.0.1 CPUs=2
NodeName=node2 NodeAddr=10.9.0.2 CPUs=2
PartitionName=all Nodes=node[1-2] Default=YES State=UP OverSubscribe=FORCE:2
"""


def start_slurm(folder, nodes):
    """Returns the variables for Slurm's commands, once both nodes take jobs."""
    (folder / "slurm.conf").write_text(CONFIGURATION.format(folder))
    (folder / "munge.key").write_bytes(os.urandom(1024))
    (folder / "munge.key").chmod(0o400)
    slurm = {"SLURM_CONF": folder / "slurm.conf"}
    files = [f"--{kind}-file={folder}/munge.{kind}" for kind in ("key", "pid", "log", "seed")]
    nodes[0].start("munged", "--foreground", "--force", f"--socket={folder}/munge.socket", *files)
    wait_until((folder / "munge.socket").exists)
    daemons = [nodes[0].start("slurmctld", "-D", **slurm)]
    daemons += [node.start("slurmd", "-D", **slurm) for node in nodes]
    wait_until(
        lambda: nodes[0].start("sinfo", "-h", "-o", "%T %D", **slurm).end() == "idle 2\n",
        lambda: [daemon.output for daemon in daemons],
    )
    return slurm
