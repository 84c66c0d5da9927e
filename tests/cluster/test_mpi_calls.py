"""Which of MPI's calls the example's backend takes. Two local ranks count as two hosts."""

import functools
import os
import re
import subprocess

import pytest
from compatibility.compatibility_support import BUILD, ROOT
from namespaces import PROGRAMS

pytestmark = pytest.mark.long

OPTIONS = {"openmpi": ["--allow-run-as-root", "--oversubscribe"], "mpich": []}
PACKAGES = {"openmpi": "ompi", "mpich": "mpich"}
RANK = 'LD_PRELOAD=$0 TERSUM_HOST_ID=h$PMI_RANK$PMIX_RANK exec "$@"'
BUILDING = """
    gcc -shared -fPIC -Wl,-soname,libcuda.so.1 "$1/pretended_driver.c" -o libcuda.so.1
    mpicc.$0 "$1/mpi_calls.c" libcuda.so.1 -lm -Wl,-rpath,"$PWD" -o calls
    mpicxx.$0 -std=c++20 -Wall -Wextra -Werror -DOMPI_SKIP_MPICXX -shared -fPIC -I"$2/include" \\
      "$2/examples/linking/mpi_backend.cpp" -L"$3" -ltersum -Wl,-rpath,"$3" -o backend.so"""


@pytest.fixture(scope="module")
def job(tmp_path_factory):
    """Returns a function that gives a job's words, and the causes for which MPI has kept sums."""

    @functools.cache
    def built(mpi):
        folder = tmp_path_factory.mktemp(mpi)
        command = ["sh", "-ec", BUILDING, mpi, PROGRAMS, ROOT, BUILD / "src"]
        subprocess.run(command, cwd=folder, check=True)
        return folder

    def run(mpi, words):
        if subprocess.run(["pkg-config", "--exists", PACKAGES[mpi]], check=False).returncode:
            pytest.skip(f"the headers of {mpi} are not installed")
        folder = built(mpi)
        command = [f"mpirun.{mpi}", *OPTIONS[mpi], "-n", "2", "sh", "-c", RANK]
        command += [folder / "backend.so", folder / "calls", *words.split()]
        variables = {**os.environ, "TERSUM_SUM_COMPRESSOR": "preset:lean", "HOME": str(folder)}
        done = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=120)
        assert done.returncode == 0, done.stderr
        return done.stdout, re.findall("tersum_mpi: the sums of (.*) are left to MPI", done.stderr)

    return run


@pytest.mark.parametrize("mpi", OPTIONS)
def test_a_program_keeps_its_level_of_threads(job, mpi):
    words, causes = job(mpi, "single blocking: pending: pending:")
    assert words == "single lossy exact exact"
    assert causes == ["MPI_Iallreduce without MPI_THREAD_MULTIPLE"]


@pytest.mark.parametrize("mpi", OPTIONS)
def test_gpu_memory_is_left_to_mpi_with_one_line(job, mpi):
    on_gpus = "blocking:gpu_input blocking:gpu_output_of_rank_1 pending:gpu_input"
    words, causes = job(mpi, f"multiple {on_gpus} blocking: pending:")
    assert (words, causes) == ("multiple exact exact exact lossy lossy", ["GPU memory"])


def test_the_calls_of_mpi_4_are_compressed_or_named(job):
    words, causes = job("mpich", "multiple blocking_c pending_c persistent")
    assert (words, causes) == ("multiple lossy lossy exact", ["MPI_Allreduce_init"])
