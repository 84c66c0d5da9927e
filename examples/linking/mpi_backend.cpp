// Tersum as the backend of a program that was written for MPI. Preload this library, and large sums
// of floats go through Tersum, where TERSUM_SUM_COMPRESSOR compresses them. MPI does all else.
// docs/guide/linking.md shows how to use it.
//
// MPI's profiling interface lets a library define MPI_X, and reach MPI's own function as PMPI_X.
#include <mpi.h>

#include <array>
#include <chrono>
#include <cstddef>
#include <cstdio>
#include <string>
#include <tersum/tersum.hpp>

// NOLINTBEGIN(bugprone-casting-through-void): Open MPI's constants are macros that do so.
namespace {

constexpr int kFewestElements = 16 * 1024;  // 64 KiB, from which on the variable compresses

int attribute = MPI_KEYVAL_INVALID;  // Under this key, MPI's communicator owns Tersum's.
bool any_thread_may_call = false;

// Prints the cause, and calls the error handler of `comm`, which ends the job by default.
int fail(MPI_Comm comm, const char* cause) {
  std::fprintf(stderr, "tersum_mpi: %s\n", cause);
  PMPI_Comm_call_errhandler(comm, MPI_ERR_OTHER);
  return MPI_ERR_OTHER;
}

// Joins the ranks of `comm` in a job of Tersum. The ticket tells them where to meet.
tersum::Communicator* connect(MPI_Comm comm) {
  tersum::Config config = tersum::Config::from_environment();
  PMPI_Comm_rank(comm, &config.rank);
  PMPI_Comm_size(comm, &config.size);
  MPI_Comm host = MPI_COMM_NULL;
  PMPI_Comm_split_type(comm, MPI_COMM_TYPE_SHARED, config.rank, MPI_INFO_NULL, &host);
  PMPI_Comm_rank(host, &config.local_rank);
  PMPI_Comm_size(host, &config.local_size);
  PMPI_Comm_free(&host);

  std::array<char, 128> ticket{};
  if (config.rank == 0) tersum::make_ticket(config).copy(ticket.data(), ticket.size() - 1);
  PMPI_Bcast(ticket.data(), ticket.size(), MPI_CHAR, 0, comm);
  config.ticket = ticket.data();
  auto* group = new tersum::Communicator(tersum::Communicator::connect(config));
  PMPI_Comm_set_attr(comm, attribute, group);
  return group;
}

int disconnect(MPI_Comm /*comm*/, int /*key*/, void* group, void* /*extra*/) {
  delete static_cast<tersum::Communicator*>(group);
  return MPI_SUCCESS;
}

// Returns null if `comm` has not been connected.
tersum::Communicator* find(MPI_Comm comm) {
  void* group = nullptr;
  int found = 0;
  PMPI_Comm_get_attr(comm, attribute, static_cast<void*>(&group), &found);
  return found != 0 ? static_cast<tersum::Communicator*>(group) : nullptr;
}

// MPI requires the same values of all ranks, so all of them decide alike.
bool is_for_tersum(int count, MPI_Datatype type, MPI_Op op, MPI_Comm comm) {
  if (attribute == MPI_KEYVAL_INVALID || comm == MPI_COMM_NULL) return false;
  if (count < kFewestElements || type != MPI_FLOAT || op != MPI_SUM) return false;
  int size = 0;
  int joins_two_groups = 0;
  PMPI_Comm_size(comm, &size);
  PMPI_Comm_test_inter(comm, &joins_two_groups);
  return size > 1 && joins_two_groups == 0;
}

// A call that names no compressor takes that of TERSUM_SUM_COMPRESSOR.
tersum::Work start_sum(tersum::Communicator& group, const void* input, void* output, int count) {
  return group.all_reduce(input == MPI_IN_PLACE ? output : input, output,
                          static_cast<std::size_t>(count), tersum::DType::Float32,
                          tersum::ReduceOp::Sum, {.may_spoil = true});
}

// The program waits for a Work through one of MPI's generalized requests. These three serve it.
int query_request(void* work, MPI_Status* status) {
  status->MPI_SOURCE = MPI_UNDEFINED;
  status->MPI_TAG = MPI_UNDEFINED;
  PMPI_Status_set_elements(status, MPI_BYTE, 0);
  PMPI_Status_set_cancelled(status, 0);
  const tersum::Status outcome = static_cast<tersum::Work*>(work)->status();
  if (!outcome.is_ok()) std::fprintf(stderr, "tersum_mpi: %s\n", outcome.to_string().c_str());
  status->MPI_ERROR = outcome.is_ok() ? MPI_SUCCESS : MPI_ERR_OTHER;
  return status->MPI_ERROR;
}

int free_request(void* work) {
  delete static_cast<tersum::Work*>(work);
  return MPI_SUCCESS;
}

int cancel_request(void* /*work*/, int /*is_complete*/) {
  return MPI_ERR_REQUEST;
}

}  // namespace

// Tersum's thread completes the requests, so MPI must let any thread call it.
int MPI_Init_thread(int* argc, char*** argv, int /*required*/, int* provided) {
  const int code = PMPI_Init_thread(argc, argv, MPI_THREAD_MULTIPLE, provided);
  if (code != MPI_SUCCESS) return code;
  any_thread_may_call = *provided == MPI_THREAD_MULTIPLE;
  PMPI_Comm_create_keyval(MPI_COMM_NULL_COPY_FN, disconnect, &attribute, nullptr);
  try {
    connect(MPI_COMM_WORLD);
    return MPI_SUCCESS;
  } catch (const tersum::Error& error) {
    return fail(MPI_COMM_WORLD, error.what());
  }
}

int MPI_Init(int* argc, char*** argv) {
  int provided = 0;
  return MPI_Init_thread(argc, argv, MPI_THREAD_SINGLE, &provided);
}

int MPI_Finalize() {
  if (find(MPI_COMM_WORLD) != nullptr) PMPI_Comm_delete_attr(MPI_COMM_WORLD, attribute);
  return PMPI_Finalize();
}

int MPI_Allreduce(const void* input, void* output, int count, MPI_Datatype type, MPI_Op op,
                  MPI_Comm comm) {
  if (!is_for_tersum(count, type, op, comm)) {
    return PMPI_Allreduce(input, output, count, type, op, comm);
  }
  try {
    tersum::Communicator* group = find(comm);
    if (group == nullptr) group = connect(comm);
    const tersum::Work work = start_sum(*group, input, output, count);
    // Another rank may need a message of this one before it comes here. A probe lets MPI send it.
    while (!work.wait(std::chrono::milliseconds(1))) {
      int has_message = 0;
      PMPI_Iprobe(MPI_ANY_SOURCE, MPI_ANY_TAG, MPI_COMM_SELF, &has_message, MPI_STATUS_IGNORE);
    }
    return MPI_SUCCESS;
  } catch (const tersum::Error& error) {
    return fail(comm, error.what());
  }
}

// This call must not block, so it cannot connect. MPI serves a communicator other than the world
// until its first large MPI_Allreduce.
int MPI_Iallreduce(const void* input, void* output, int count, MPI_Datatype type, MPI_Op op,
                   MPI_Comm comm, MPI_Request* request) {
  const bool is_wanted = any_thread_may_call && is_for_tersum(count, type, op, comm);
  tersum::Communicator* group = is_wanted ? find(comm) : nullptr;
  if (group == nullptr) return PMPI_Iallreduce(input, output, count, type, op, comm, request);
  try {
    auto* work = new tersum::Work(start_sum(*group, input, output, count));
    PMPI_Grequest_start(query_request, free_request, cancel_request, work, request);
    // The copy keeps the group alive, since the program may free `comm` while the call is pending.
    work->then([pending = *request, alive = *group](const tersum::Status& /*outcome*/) {
      PMPI_Grequest_complete(pending);
    });
    return MPI_SUCCESS;
  } catch (const tersum::Error& error) {
    return fail(comm, error.what());
  }
}
// NOLINTEND(bugprone-casting-through-void)
