"""Two jobs of a real launcher that have the same address never mix."""

import shlex

import pytest
from namespaces import PROGRAMS, PYTHON, TORCHRUN, all_is_well, wait_until
from slurm_daemons import start_slurm
from ssh_site import Site

pytestmark = pytest.mark.long

ROOT = {"TERSUM_ROOT": "10.9.0.1:29500"}
JOBS = [(*PYTHON, PROGRAMS / "gated.py", name, value) for name, value in (("A", 1), ("B", 100))]
OPEN_MPI = "mpirun.openmpi --allow-run-as-root -n 2 --host a,b -x TERSUM_ROOT -x PYTHONPATH".split()
MPICH = "mpiexec.hydra -n 2 -hosts a,b".split()
AS_FOR_PYTORCH = ("sh", "-c", 'RANK=$SLURM_PROCID WORLD_SIZE=$SLURM_NTASKS exec "$@"', "sh")


def let_join(cluster, rank, processes):
    (cluster.folder / rank).touch()
    wait_until((cluster.folder / f"{rank}-joins").exists, lambda: [p.output for p in processes])


def expect_both_to_run(cluster, host, processes, name):
    """All of job B comes while rank 0 of job A waits for its rank 1, on `host`."""
    let_join(cluster, "A-0", processes)
    wait_until(lambda: host.run("ss -Hltn sport 29500"), lambda: [p.output for p in processes])
    let_join(cluster, "B-1", processes)
    let_join(cluster, "B-0", processes)

    def output():
        return "".join(process.output for process in processes)

    wait_until(lambda: "is taken" in output() or "of job B has" in output(), output)
    assert f"is taken by another job ({name}" in output()
    let_join(cluster, "A-1", processes)
    for process in processes:
        process.end()
    for rank in 0, 1:
        assert f"rank {rank} of job A has 2\n" in output()
        assert f"rank {rank} of job B has 200\n" in output()


@pytest.mark.parametrize(
    ("launcher", "name", "has_key"),
    [(OPEN_MPI, "Open MPI's job ", True), (MPICH, "the job of mpiexec at ", False)],
    ids=["openmpi", "mpich"],
)
def test_two_jobs_of_mpirun(cluster, launcher, name, has_key):
    site = Site(cluster)
    for host in site.a, site.b:
        host.know("10.9.0.1", site.a.name)
    jobs = []
    for job in JOBS:  # two of Open MPI's launchers that make one session folder at once can fail
        session = {"OMPI_MCA_orte_tmpdir_base": cluster.folder / f"session-{job[-2]}"}
        jobs.append(site.launch(*launcher, *job, on=site.a, **ROOT, **session))
    expect_both_to_run(cluster, site.a, jobs, name)
    assert any(cluster.folder.rglob(".tersum-secret")) != has_key


@pytest.mark.parametrize("kind", ["jobs", "steps", "scripts"])
def test_two_jobs_of_slurm(cluster, kind):
    nodes = cluster.lan(2)
    variables = {**start_slurm(cluster.folder, nodes), **ROOT}
    srun = ("srun", "--nodes=2", "--ntasks=2", "--overlap", *AS_FOR_PYTORCH * (kind == "scripts"))
    if kind == "steps":
        first, second = (shlex.join(map(str, (*srun, *job))) for job in JOBS)
        script = f"{first} & {second} && wait $!"
        jobs = [nodes[0].start("salloc", "--nodes=2", "sh", "-c", script, **variables)]
    else:
        jobs = [nodes[0].start(*srun, *job, **variables) for job in JOBS]
    expect_both_to_run(cluster, nodes[0], jobs, "Slurm's step ")


def test_ranks_of_several_steps_or_parts_of_slurm_are_one_job(cluster):
    nodes = cluster.lan(2)
    variables = {**start_slurm(cluster.folder, nodes), **ROOT}
    rank = (*PYTHON, PROGRAMS / "rank.py", "sums")
    steps = [
        nodes[0].start(
            "srun", f"--nodelist=node{r + 1}", *rank, TERSUM_RANK=r, TERSUM_SIZE=2, **variables
        )
        for r in (0, 1)
    ]
    all_is_well(steps)
    parts = ("srun", "--nodelist=node1", *rank, ":", "--nodelist=node2", *rank)
    all_is_well([nodes[0].start("salloc", "--nodes=2", *parts, **variables)], ranks=2)


def test_two_jobs_of_torchrun(cluster):
    nodes = cluster.lan(2)
    launch = (*TORCHRUN, "--nnodes=2", "--master_addr=10.9.0.1", "--no_python")
    agents = [
        node.start(*launch, f"--master_port={port}", f"--node_rank={number}", *job, **ROOT)
        for port, job in zip((29400, 29401), JOBS)
        for number, node in enumerate(nodes)
    ]
    expect_both_to_run(cluster, nodes[0], agents, "the job with MASTER_PORT=29400")
