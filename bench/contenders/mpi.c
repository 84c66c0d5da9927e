/* Times a collective of MPI as tersum-perf times ours: mpi COLLECTIVE WARMUP ITERATIONS BYTES...
 *
 * Bytes are the whole buffer, of all ranks' parts together. Rank 0 prints a line for each size: bytes, and the median time of a
 * call in microseconds, each call taking as long as on its slowest rank. */
#include <mpi.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

static int ranks, rank;

static void call(const char* name, float* in, float* out, int count) {
  const int part = count / ranks;
  if (!strcmp(name, "allreduce")) {
    MPI_Allreduce(MPI_IN_PLACE, out, count, MPI_FLOAT, MPI_SUM, MPI_COMM_WORLD);
  } else if (!strcmp(name, "reducescatter")) {
    MPI_Reduce_scatter_block(in, out, part, MPI_FLOAT, MPI_SUM, MPI_COMM_WORLD);
  } else if (!strcmp(name, "allgather")) {
    MPI_Allgather(in, part, MPI_FLOAT, out, part, MPI_FLOAT, MPI_COMM_WORLD);
  } else if (!strcmp(name, "broadcast")) {
    MPI_Bcast(out, count, MPI_FLOAT, 0, MPI_COMM_WORLD);
  } else if (!strcmp(name, "reduce")) {
    MPI_Reduce(in, out, count, MPI_FLOAT, MPI_SUM, 0, MPI_COMM_WORLD);
  } else if (!strcmp(name, "alltoall")) {
    MPI_Alltoall(in, part, MPI_FLOAT, out, part, MPI_FLOAT, MPI_COMM_WORLD);
  } else if (!strcmp(name, "sendrecv")) {
    MPI_Sendrecv(in, count, MPI_FLOAT, (rank + 1) % ranks, 0, out, count, MPI_FLOAT, (rank + ranks - 1) % ranks, 0,
                 MPI_COMM_WORLD, MPI_STATUS_IGNORE);
  } else if (!strcmp(name, "barrier")) {
    MPI_Barrier(MPI_COMM_WORLD);
  } else {
    fprintf(stderr, "mpi: unknown collective %s\n", name);
    MPI_Abort(MPI_COMM_WORLD, 2);
  }
}

static int by_size(const void* a, const void* b) {
  const double difference = *(const double*)a - *(const double*)b;
  return (difference > 0) - (difference < 0);
}

int main(int argc, char** argv) {
  MPI_Init(&argc, &argv);
  MPI_Comm_size(MPI_COMM_WORLD, &ranks);
  MPI_Comm_rank(MPI_COMM_WORLD, &rank);
  const int warmup = atoi(argv[2]), iterations = atoi(argv[3]);
  double* times = calloc((size_t)iterations, sizeof(double));
  /* Buffers take turns in twice the largest size, which is the last. */
  const long room = 2 * (atol(argv[argc - 1]) / 4 + 32);
  float* in = malloc((size_t)room * 4);
  float* out = malloc((size_t)room * 4);
  for (int size = 4; size < argc; ++size) {
    const long bytes = atol(argv[size]), stride = bytes / 64 * 16 + 32;
    for (long i = 0; i < room && i < (warmup + iterations) * stride; ++i) in[i] = out[i] = 1;
    MPI_Barrier(MPI_COMM_WORLD);
    for (int turn = -warmup; turn < iterations; ++turn) {
      const long first = (turn + warmup) % (room / stride) * stride;
      const double begin = MPI_Wtime();
      call(argv[1], in + first, out + first, (int)(bytes / 4));
      if (turn >= 0) times[turn] = 1e6 * (MPI_Wtime() - begin);
    }
    MPI_Allreduce(MPI_IN_PLACE, times, iterations, MPI_DOUBLE, MPI_MAX, MPI_COMM_WORLD);
    qsort(times, (size_t)iterations, sizeof(double), by_size);
    if (rank == 0) printf("%ld %.3f\n", bytes, (times[(iterations - 1) / 2] + times[iterations / 2]) / 2);
  }
  free(in);
  free(out);
  free(times);
  MPI_Finalize();
  return 0;
}
