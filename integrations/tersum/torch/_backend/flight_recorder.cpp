#include "flight_recorder.hpp"

#include <functional>
#include <map>
#include <mutex>
#include <utility>

#include "work.hpp"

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

#endif

}  // namespace tersum::torch
