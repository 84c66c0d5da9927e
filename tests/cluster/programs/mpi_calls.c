// A program for MPI that knows nothing of Tersum: mpi_calls single|multiple CALL...
// Rank 0 prints its level of threads, and for each call whether its sum is exact or lossy.
#include <math.h>
#include <mpi.h>
#include <stdio.h>
#include <string.h>

enum { kCount = 100000 };

extern const void* gpu_memory;  // The stand-in for CUDA's driver takes this buffer for a GPU's.

static float input[kCount], output[kCount];

static float value(int rank, int index) {
  return (float)(((index + (rank * 31)) * 7919 % 2001) - 1000);
}

static void sum(const char* call, int rank) {
  MPI_Comm world = MPI_COMM_WORLD;
  MPI_Request request = MPI_REQUEST_NULL;
  gpu_memory = NULL;
  if (strstr(call, "gpu_input")) gpu_memory = input;
  if (strstr(call, "gpu_output_of_rank_1") && rank == 1) gpu_memory = output;
#if MPI_VERSION >= 4
  if (strcmp(call, "blocking_c") == 0)
    MPI_Allreduce_c(input, output, kCount, MPI_FLOAT, MPI_SUM, world);
  if (strcmp(call, "pending_c") == 0)
    MPI_Iallreduce_c(input, output, kCount, MPI_FLOAT, MPI_SUM, world, &request);
  if (strcmp(call, "persistent") == 0) {
    MPI_Allreduce_init(input, output, kCount, MPI_FLOAT, MPI_SUM, world, MPI_INFO_NULL, &request);
    MPI_Start(&request);
  }
#endif
  if (strncmp(call, "blocking:", 9) == 0)
    MPI_Allreduce(input, output, kCount, MPI_FLOAT, MPI_SUM, world);
  if (strncmp(call, "pending:", 8) == 0)
    MPI_Iallreduce(input, output, kCount, MPI_FLOAT, MPI_SUM, world, &request);
  MPI_Wait(&request,
           MPI_STATUS_IGNORE);  // NOLINT(clang-analyzer-optin.mpi.MPI-Checker): may be null
  if (request != MPI_REQUEST_NULL) MPI_Request_free(&request);
}

static const char* verdict(void) {
  double error = 0;
  double norm = 0;
  for (int i = 0; i < kCount; ++i) {
    const double right = value(0, i) + value(1, i);
    error += pow(output[i] - right, 2);
    norm += pow(right, 2);
  }
  if (error == 0) return "exact";
  return sqrt(error / norm) < 0.3 ? "lossy" : "wrong";
}

int main(int argc, char** argv) {
  int level = 0;
  int rank = 0;
  if (strcmp(argv[1], "multiple") == 0) {
    MPI_Init_thread(&argc, &argv, MPI_THREAD_MULTIPLE, &level);
  } else {
    MPI_Init(&argc, &argv);
  }
  MPI_Query_thread(&level);
  MPI_Comm_rank(MPI_COMM_WORLD, &rank);
  if (rank == 0) printf("%s", level == MPI_THREAD_MULTIPLE ? "multiple" : "single");
  for (int call = 2; call < argc; ++call) {
    for (int i = 0; i < kCount; ++i) {
      input[i] = value(rank, i);
      output[i] = 0;
    }
    sum(argv[call], rank);
    if (rank == 0) printf(" %s", verdict());
  }
  return MPI_Finalize();
}
