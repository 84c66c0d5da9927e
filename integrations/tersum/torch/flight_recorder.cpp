#include "flight_recorder.hpp"

#include <map>
#include <mutex>
#include <utility>

#include "work.hpp"

#if TERSUM_HAS_FLIGHT_RECORDER
#include <torch/csrc/distributed/c10d/hooks/FlightRecorderHook.hpp>
#endif

namespace tersum::torch {
namespace {

struct AbortHooks {
  std::mutex mutex;
  std::map<std::pair<const void*, std::int64_t>, std::function<void()>> by_owner;
};

/// Never destroyed: calls may fail while the process exits.
AbortHooks& abort_hooks() {
  static auto& hooks = *new AbortHooks;
  return hooks;
}

void on_alarm(void* context, int code, const char* /*message*/) {
  auto* const alarm = static_cast<tersum_work_t*>(context);
  const auto dump = [](void*, int failure, const char*) {
    if (!is_python_ending()) run_abort_hooks(failure);
  };
  if (code != TERSUM_OK)
    (void)tersum_work_then(alarm, dump, nullptr);  // this thread must not block
  tersum_work_free(alarm);
}

}  // namespace

HookedBackend::~HookedBackend() {
  const std::lock_guard lock(abort_hooks().mutex);
  std::erase_if(abort_hooks().by_owner, [&](const auto& one) { return one.first.first == this; });
}

void run_abort_hooks(int code) noexcept try {
  if (code != TERSUM_TIMEOUT && code != TERSUM_PEER_LOST) return;
  std::unique_lock lock(abort_hooks().mutex);
  const auto hooks = abort_hooks().by_owner;
  lock.unlock();
  for (const auto& [owner, hook] : hooks) hook();
} catch (const std::exception& error) {  // the failure of the call matters more
  (void)std::fprintf(stderr, "tersum: an abort hook has failed: %s\n", error.what());
}

void run_abort_hooks_on_failure(const tersum_comm_t* communicator) {
  tersum_work_t* alarm = nullptr;
  check(tersum_comm_watch(communicator, &alarm));
  check(tersum_work_on_complete(alarm, on_alarm, alarm));
}

c10::IValue work_result(int code) {
  const c10d::WorkResult failure =
      code == TERSUM_TIMEOUT ? c10d::WorkResult::TIMEOUT : c10d::WorkResult::COMM_ERROR;
  return static_cast<std::int64_t>(code == TERSUM_OK ? c10d::WorkResult::SUCCESS : failure);
}

#if TERSUM_HAS_FLIGHT_RECORDER

void HookedBackend::registerAbortHook(std::int64_t id, c10d::AbortHook hook) {
  const std::lock_guard lock(abort_hooks().mutex);
  abort_hooks().by_owner[{this, id}] = std::move(hook);
}

void HookedBackend::unregisterAbortHook(std::int64_t id) {
  const std::lock_guard lock(abort_hooks().mutex);
  abort_hooks().by_owner.erase({this, id});
}

namespace {

/// Gives the recorder the name of its file's section, and the timeout.
class NamedBackend final : public HookedBackend {
 public:
  NamedBackend(int rank, int size, std::chrono::milliseconds timeout)
      : HookedBackend(rank, size), options_(c10::make_intrusive<Options>("tersum", timeout)) {}
  const std::string getBackendName() const override { return "tersum"; }
  c10::intrusive_ptr<Options> getBackendOptions() override { return options_; }

 private:
  c10::intrusive_ptr<Options> options_;
};

class BlockingCall final : public c10d::Work {
 public:
  bool hasFutureResult() const override { return true; }
  c10::intrusive_ptr<c10::ivalue::Future> getFutureResult() override { return result_; }

 private:
  c10::intrusive_ptr<c10::ivalue::Future> result_ =
      c10::make_intrusive<c10::ivalue::Future>(c10::IntType::get());
};

}  // namespace

struct FlightLog::Recorder {
  c10::intrusive_ptr<c10d::ProcessGroup> group;
  std::shared_ptr<c10d::FlightRecorderHook> hook;
};

FlightLog::FlightLog(int rank, const std::vector<int>& ranks, const std::string& group,
                     std::chrono::milliseconds timeout)
    : recorder_(std::make_unique<Recorder>()) {
  const auto size = static_cast<int>(ranks.size());
  constexpr auto kType = c10d::ProcessGroup::BackendType::CUSTOM;
  auto& own = recorder_->group = c10::make_intrusive<c10d::ProcessGroup>(rank, size);
  own->setBackend(at::kCPU, kType, c10::make_intrusive<NamedBackend>(rank, size, timeout));
  own->setDefaultBackend(kType);
  own->setGroupName(group + ":tersum");
  own->setGroupDesc("compress() and sync()");
  recorder_->hook = c10d::FlightRecorderHook::attach(own, {ranks.begin(), ranks.end()});
}

void FlightLog::record(const std::vector<at::Tensor>& tensors, const WorkPtr& work) {
  constexpr auto kName = c10d::HookOpName::ALLREDUCE;
  const std::int64_t id = recorder_->group->firePreHook(kName, true, -1, tensors, tensors);
  recorder_->group->firePostHook(kName, true, id, work);
}

std::function<void()> FlightLog::begin_entry() {
  const auto call = c10::make_intrusive<BlockingCall>();
  record({at::empty({0})}, call);
  return [call] { call->getFutureResult()->markCompleted(work_result(TERSUM_OK)); };
}

#else

struct FlightLog::Recorder {};

FlightLog::FlightLog(int, const std::vector<int>&, const std::string&, std::chrono::milliseconds) {}

void FlightLog::record(const std::vector<at::Tensor>&, const WorkPtr&) {}

std::function<void()> FlightLog::begin_entry() {
  return [] {};
}

#endif

FlightLog::~FlightLog() = default;

}  // namespace tersum::torch
