// Tersum as the backend of a program that was written for MPI. Preload this library, and large sums
// of floats go through Tersum, where TERSUM_SUM_COMPRESSOR compresses them. MPI does all else.
// docs/guide/linking.md shows how to use it.
//
// MPI's profiling interface lets a library define MPI_X, and reach MPI's own function as PMPI_X.
#include <dlfcn.h>
#include <mpi.h>

#include <array>
#include <chrono>
#include <cstddef>
#include <cstdio>
#include <mutex>
#include <set>
#include <string>
#include <tersum/tersum.hpp>

// NOLINTBEGIN(bugprone-casting-through-void): Open MPI's constants are macros that do so.
namespace {

constexpr int kFewestElements = 16 * 1024;  // 64 KiB, from which on the variable compresses

int attribute = MPI_KEYVAL_INVALID;  // Under this key, MPI's communicator owns Tersum's.
bool any_thread_may_call = false;    // on all ranks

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

// The arguments that all of MPI's calls for a sum have.
struct Sum {
  const void* input;
  void* output;
  MPI_Count count;
  MPI_Datatype type;
  MPI_Op op;
  MPI_Comm comm;
};

// Says once for each cause that a sum stays uncompressed, and returns false.
bool leave_to_mpi(const Sum& sum, const char* cause) {
  static std::mutex mutex;
  static std::set<std::string> said;
  int rank = 0;
  PMPI_Comm_rank(sum.comm, &rank);
  if (const std::scoped_lock lock(mutex); rank == 0 && said.insert(cause).second)
    std::fprintf(stderr, "tersum_mpi: the sums %s are left to MPI, uncompressed\n", cause);
  return false;
}

// MPI requires the same values of all ranks, so all of them decide alike.
bool is_for_tersum(const Sum& sum) {
  if (sum.count < kFewestElements || sum.type != MPI_FLOAT || sum.op != MPI_SUM) return false;
  if (sum.comm == MPI_COMM_NULL) return false;
  int size = 0;
  int joins_two_groups = 0;
  PMPI_Comm_size(sum.comm, &size);
  PMPI_Comm_test_inter(sum.comm, &joins_two_groups);
  if (joins_two_groups != 0) return leave_to_mpi(sum, "of an intercommunicator");
  if (size == 1) return false;
  return attribute != MPI_KEYVAL_INVALID || leave_to_mpi(sum, "of a program without MPI_Init");
}

// A program that has GPU memory has loaded CUDA's driver, so this needs no toolkit.
bool is_on_gpu(const Sum& sum) {
  void* driver = dlopen("libcuda.so.1", RTLD_LAZY | RTLD_NOLOAD);
  if (driver == nullptr) return false;
  using Query = int(unsigned count, int* attributes, void** values, const void* pointer);
  auto* query = reinterpret_cast<Query*>(dlsym(driver, "cuPointerGetAttributes"));
  const auto is_device = [query](const void* pointer) {
    int wanted = 2;  // CU_POINTER_ATTRIBUTE_MEMORY_TYPE
    unsigned type = 0;
    void* value = &type;
    return query(1, &wanted, &value, pointer) == 0 && type == 2;  // CU_MEMORYTYPE_DEVICE
  };
  const bool result = query != nullptr && (is_device(sum.input) || is_device(sum.output));
  dlclose(driver);
  return result;
}

// A call that names no compressor takes that of TERSUM_SUM_COMPRESSOR.
tersum::Work start(tersum::Communicator& group, const Sum& sum) {
  return group.all_reduce(sum.input == MPI_IN_PLACE ? sum.output : sum.input, sum.output,
                          static_cast<std::size_t>(sum.count), tersum::DType::Float32,
                          tersum::ReduceOp::Sum, {.may_spoil = true});
}

// The ranks may have different kinds of memory, so they vote.
bool takes_blocking(const Sum& sum) {
  if (!is_for_tersum(sum)) return false;
  int has_gpu = is_on_gpu(sum) ? 1 : 0;
  PMPI_Allreduce(MPI_IN_PLACE, &has_gpu, 1, MPI_INT, MPI_MAX, sum.comm);
  return has_gpu == 0 || leave_to_mpi(sum, "of GPU memory");
}

int run_blocking(const Sum& sum) try {
  tersum::Communicator* group = find(sum.comm);
  const tersum::Work work = start(group != nullptr ? *group : *connect(sum.comm), sum);
  // Another rank may still need a message of this one. A probe lets MPI send it.
  while (!work.wait(std::chrono::milliseconds(1))) {
    int has_message = 0;
    PMPI_Iprobe(MPI_ANY_SOURCE, MPI_ANY_TAG, MPI_COMM_SELF, &has_message, MPI_STATUS_IGNORE);
  }
  return MPI_SUCCESS;
} catch (const tersum::Error& error) {
  return fail(sum.comm, error.what());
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

// This call must not block, so it can neither vote nor connect. Tersum's thread completes it.
bool takes_nonblocking(const Sum& sum) {
  if (!is_for_tersum(sum)) return false;
  if (is_on_gpu(sum)) return leave_to_mpi(sum, "of GPU memory");
  if (!any_thread_may_call)
    return leave_to_mpi(sum, "of MPI_Iallreduce without MPI_THREAD_MULTIPLE");
  return find(sum.comm) != nullptr ||
         leave_to_mpi(sum, "of MPI_Iallreduce before a communicator's first large MPI_Allreduce");
}

int run_nonblocking(const Sum& sum, MPI_Request* request) try {
  tersum::Communicator* group = find(sum.comm);
  auto* work = new tersum::Work(start(*group, sum));
  PMPI_Grequest_start(query_request, free_request, cancel_request, work, request);
  // The copy keeps the group alive, since the program may free `comm` while the call is pending.
  work->then([pending = *request, alive = *group](const tersum::Status& /*outcome*/) {
    PMPI_Grequest_complete(pending);
  });
  return MPI_SUCCESS;
} catch (const tersum::Error& error) {
  return fail(sum.comm, error.what());
}

// The program keeps its level of threads, since some parts of MPI refuse the highest.
int after_init(int code) try {
  if (code != MPI_SUCCESS) return code;
  int level = MPI_THREAD_SINGLE;
  PMPI_Query_thread(&level);
  PMPI_Allreduce(MPI_IN_PLACE, &level, 1, MPI_INT, MPI_MIN, MPI_COMM_WORLD);
  any_thread_may_call = level == MPI_THREAD_MULTIPLE;
  PMPI_Comm_create_keyval(MPI_COMM_NULL_COPY_FN, disconnect, &attribute, nullptr);
  connect(MPI_COMM_WORLD);
  return MPI_SUCCESS;
} catch (const tersum::Error& error) {
  return fail(MPI_COMM_WORLD, error.what());
}

}  // namespace

int MPI_Init_thread(int* argc, char*** argv, int required, int* provided) {
  return after_init(PMPI_Init_thread(argc, argv, required, provided));
}

int MPI_Init(int* argc, char*** argv) {
  return after_init(PMPI_Init(argc, argv));
}

int MPI_Finalize() {
  if (find(MPI_COMM_WORLD) != nullptr) PMPI_Comm_delete_attr(MPI_COMM_WORLD, attribute);
  return PMPI_Finalize();
}

// MPI 4 has each call twice: those that end with _c count in MPI_Count.
#define TERSUM_DEFINE_SUMS(SUFFIX, Count)                                                          \
  int MPI_Allreduce##SUFFIX(const void* in, void* out, Count count, MPI_Datatype type, MPI_Op op,  \
                            MPI_Comm comm) {                                                       \
    const Sum sum{in, out, count, type, op, comm};                                                 \
    if (takes_blocking(sum)) return run_blocking(sum);                                             \
    return PMPI_Allreduce##SUFFIX(in, out, count, type, op, comm);                                 \
  }                                                                                                \
  int MPI_Iallreduce##SUFFIX(const void* in, void* out, Count count, MPI_Datatype type, MPI_Op op, \
                             MPI_Comm comm, MPI_Request* request) {                                \
    const Sum sum{in, out, count, type, op, comm};                                                 \
    if (takes_nonblocking(sum)) return run_nonblocking(sum, request);                              \
    return PMPI_Iallreduce##SUFFIX(in, out, count, type, op, comm, request);                       \
  }

TERSUM_DEFINE_SUMS(, int)
#if MPI_VERSION >= 4
TERSUM_DEFINE_SUMS(_c, MPI_Count)

#define TERSUM_DEFINE_PERSISTENT_SUM(SUFFIX, Count)                                               \
  int MPI_Allreduce_init##SUFFIX(const void* in, void* out, Count count, MPI_Datatype type,       \
                                 MPI_Op op, MPI_Comm comm, MPI_Info info, MPI_Request* request) { \
    const Sum sum{in, out, count, type, op, comm};                                                \
    if (is_for_tersum(sum)) leave_to_mpi(sum, "of MPI_Allreduce_init");                           \
    return PMPI_Allreduce_init##SUFFIX(in, out, count, type, op, comm, info, request);            \
  }
TERSUM_DEFINE_PERSISTENT_SUM(, int)
TERSUM_DEFINE_PERSISTENT_SUM(_c, MPI_Count)
#endif
// NOLINTEND(bugprone-casting-through-void)
