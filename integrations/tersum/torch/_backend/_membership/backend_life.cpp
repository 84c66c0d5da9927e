// How a Backend gets its members, changes them, and ends.
#include <torch/csrc/distributed/c10d/PrefixStore.hpp>

#include <algorithm>
#include <numeric>
#include <utility>
#include <variant>

#include "../backend.hpp"
#include "../device_work.hpp"
#include "../work.hpp"

namespace tersum::torch {
namespace {

constexpr std::chrono::milliseconds kLongestJoin = std::chrono::hours(24);
constexpr int kShrinkAbort = 1;  // torch.distributed.SHRINK_ABORT

/// The back end of the default group.
std::atomic<Backend*> world{nullptr};

/// `ranks` of `parent`, which make a group of this name.
tersum_comm_t* create_group(tersum_comm_t* parent, const std::vector<int>& ranks,
                            std::chrono::milliseconds timeout, const std::string& name) {
  tersum_call_options_t options = TERSUM_CALL_OPTIONS_INIT;
  options.timeout_ms = timeout.count();
  options.tag = static_cast<int>(std::hash<std::string>()(name) >> 33);
  tersum_comm_t* group = nullptr;
  check(tersum_comm_create_group(parent, ranks.data(), ranks.size(), &options, &group));
  return group;
}

Backend::MeetSurvivors& meet_survivors() {
  static Backend::MeetSurvivors function;
  return function;
}

}  // namespace

Backend::Backend(tersum_comm_t* communicator, int rank, int size, std::chrono::milliseconds timeout,
                 std::vector<int> ranks, std::string name, StorePtr store)
    : HookedBackend(rank, size),
      options_(c10::make_intrusive<Options>("tersum", timeout)),
      communicator_(communicator),
      ranks_(std::move(ranks)),
      name_(std::move(name)),
      store_(std::move(store)) {
  while (std::ssize(ranks_) < size) ranks_.push_back(static_cast<int>(ranks_.size()));
  init();
  setTimeout(timeout);
}

void Backend::setTimeout(std::chrono::milliseconds timeout) {
  options_->timeout = timeout;
  if (communicator_ != nullptr && timeout.count() > 0)
    check(tersum_comm_lead_timeouts(communicator_, timeout.count()));
}

Backend::Backend(const std::function<Settings()>& meet, int rank, int size,
                 std::chrono::milliseconds timeout, const std::vector<int>& ranks,
                 const std::string& name, StorePtr store)
    : Backend(ranks.empty() || world == nullptr
                  ? connect(meet())
                  : create_group(world.load()->connected(), ranks, timeout, name),
              rank, size, timeout, ranks, name, std::move(store)) {
  if (ranks.empty()) world = this;
}

c10::intrusive_ptr<Backend> Backend::make(tersum_comm_t* communicator, int rank, int size,
                                          std::chrono::milliseconds timeout, std::vector<int> ranks,
                                          std::string name, StorePtr store) {
  return c10::intrusive_ptr<Backend>::unsafe_steal_from_new(new Backend(
      communicator, rank, size, timeout, std::move(ranks), std::move(name), std::move(store)));
}

c10::intrusive_ptr<Backend> Backend::reconfigurable(Settings settings, int rank, int size,
                                                    std::chrono::milliseconds timeout,
                                                    const std::string& name, StorePtr store) {
  auto backend = make(nullptr, rank, size, timeout, {}, name, std::move(store));
  backend->reconfiguration_.emplace(std::move(settings));
  backend->survives_failures_ = true;
  world = backend.get();
  return backend;
}

c10::intrusive_ptr<Backend> Backend::standalone(const Settings& settings, int rank, int size,
                                                std::chrono::milliseconds timeout,
                                                const std::string& name) {
  auto backend = make(connect(settings), rank, size, timeout, {}, name, {});
  backend->survives_failures_ = backend->leaves_in_background_ = true;
  return backend;
}

tersum_comm_t* Backend::connected() const {
  TORCH_CHECK(!is_shut_down_, "the process group has been shut down");
  TORCH_CHECK(communicator_ != nullptr,
              "the process group was made with enable_reconfigure=True, and has no members yet: "
              "call reconfigure() first");
  return communicator_;
}

c10::intrusive_ptr<c10d::Backend> Backend::split(const StorePtr& store,
                                                 const std::vector<int>& ranks,
                                                 const c10::intrusive_ptr<Options>& options) {
  const auto own = std::ranges::find(ranks, getRank());
  if (own == ranks.end()) return {};
  const auto timeout = options ? options->timeout : options_->timeout;
  const std::string name = options ? options->group_name : std::string();
  std::vector<int> in_world;
  for (const int rank : ranks) in_world.push_back(ranks_.at(static_cast<std::size_t>(rank)));
  return make(create_group(connected(), ranks, timeout, name),
              static_cast<int>(own - ranks.begin()), static_cast<int>(ranks.size()), timeout,
              in_world, name, store);
}

// ---- other members ----

void Backend::meet_survivors_with(MeetSurvivors function) {
  meet_survivors() = std::move(function);
}

c10::intrusive_ptr<c10d::Backend> Backend::shrink(const std::vector<std::int64_t>& excluded,
                                                  int flags,
                                                  const c10::intrusive_ptr<Options>& options) {
  (void)connected();
  TORCH_CHECK(store_, "this process group has no store, through which its ranks could meet again");
  // Ranks that disagree about who is excluded must not meet.
  std::string key = "tersum/shrink/" + (reconfiguration_ ? reconfiguration_->last_uuid() : "");
  std::vector<int> kept;
  int rank = -1;
  for (int old = 0; old < getSize(); ++old) {
    if (std::ranges::count(excluded, old) > 0) {
      key += "-" + std::to_string(old);
      continue;
    }
    if (old == getRank()) rank = static_cast<int>(kept.size());
    kept.push_back(ranks_.at(static_cast<std::size_t>(old)));
  }
  const auto size = static_cast<int>(kept.size());
  TORCH_CHECK_VALUE(rank >= 0, "shrink: rank ", getRank(), " is excluded, and must not call it");
  TORCH_CHECK_VALUE(size + std::ssize(excluded) == getSize(),
                    "shrink: the excluded ranks must be different ones from 0 to ", getSize() - 1);
  if ((flags & kShrinkAbort) != 0) abort();  // frees the ranks that are still in a call

  const bool is_default = world == this;
  const auto timeout = options ? options->timeout : options_->timeout;
  const StorePtr store = c10::make_intrusive<c10d::PrefixStore>(key, store_);
  const std::string name = name_ + "-shrunk";
  const Settings settings = meet_survivors()(store, rank, size, timeout, is_default ? "" : name);
  auto shrunk = make(connect(settings), rank, size, timeout, is_default ? std::vector<int>() : kept,
                     name, store);
  if (reconfiguration_) shrunk->reconfiguration_.emplace(reconfiguration_->settings());
  shrunk->survives_failures_ = survives_failures_;
  if (is_default) world = shrunk.get();
  ++epoch_;
  leaves_in_background_ = true;  // PyTorch shuts this group down next
  return shrunk;
}

#ifdef C10D_BACKEND_HAS_RECONFIGURE

Reconfiguration& Backend::reconfiguration() const {
  TORCH_CHECK(reconfiguration_,
              "this process group cannot be reconfigured: make it with "
              "init_process_group(..., enable_reconfigure=True)");
  TORCH_CHECK(!is_shut_down_, "the process group has been shut down");
  return *reconfiguration_;
}

c10d::ReconfigureHandle Backend::get_reconfigure_handle() const {
  return reconfiguration().handle();
}

Backend::Ptr Backend::reconfigure(const c10d::ReconfigureOptions& options) {
  std::vector<std::string> handles;
  std::visit([&](const auto& all) { handles.assign(all.begin(), all.end()); }, options.handles);
  if (!std::holds_alternative<std::vector<std::string>>(options.handles))
    std::ranges::sort(handles);
  const auto timeout = options.timeout.value_or(options_->timeout);
  const auto [communicator, rank] = reconfiguration().join(options.uuid, handles, timeout);

  // Only now: a failed attempt changes nothing, and a member that was a little behind has ended
  // its last call.
  std::unique_lock lock(mutex_);
  tersum_comm_t* const old = std::exchange(communicator_, communicator);
  rank_ = rank;
  size_ = static_cast<int>(handles.size());
  was_aborted_ = false;
  lock.unlock();
  ranks_.resize(handles.size());
  std::iota(ranks_.begin(), ranks_.end(), 0);
  batch_.reset();
  held_.reset();
  sequence_ = 0;
  ++epoch_;
  if (old != nullptr) {
    abandon_device_calls(old);
    (void)tersum_comm_abort(old, "cancelled by reconfigure()");
    leave_in_background(old);
  }
  setTimeout(options_->timeout);

  const auto work = c10::make_intrusive<Work>(rank, c10d::OpType::UNKNOWN, "tersum:reconfigure",
                                              Tensors(), Tensors(), 0, timeout);
  Work::start(work, {});
  return work;
}

#endif

// ---- the end ----

Backend::~Backend() {
  shutdown();
}

void Backend::shutdown() {
  Backend* self = this;
  world.compare_exchange_strong(self, nullptr);
  is_shut_down_ = true;
  if (communicator_ == nullptr) return;
  // The host runs ahead of its GPU. What it has waited for must end, and a failure must be seen.
  const bool is_usable = tersum_comm_status(communicator_) != TERSUM_INVALID_STATE;  // not forked
  if (is_usable) await_device_calls(communicator_, kLongestJoin);  // each has a deadline of its own
  abandon_device_calls(communicator_);
  std::unique_lock lock(mutex_);
  tersum_comm_t* const old = std::exchange(communicator_, nullptr);
  lock.unlock();
  if (leaves_in_background_ && is_usable)
    leave_in_background(old);
  else
    tersum_comm_destroy(old);
}

void Backend::abort() {
  const std::lock_guard lock(mutex_);
  if (communicator_ == nullptr) return;
  was_aborted_ = true;
  abandon_device_calls(communicator_);
  check(tersum_comm_abort(communicator_, "abort() was called"));
}

c10d::ErrorType Backend::getError() {
  const std::lock_guard lock(mutex_);
  const int code = communicator_ == nullptr ? TERSUM_OK : tersum_comm_status(communicator_);
  // As with Gloo, a rank's own abort() is a step towards reconfigure(), and no error.
  if (code == TERSUM_ABORTED && was_aborted_ && reconfiguration_) return c10d::ErrorType::SUCCESS;
  switch (code) {
    case TERSUM_OK:
      return c10d::ErrorType::SUCCESS;
    case TERSUM_TIMEOUT:
      return c10d::ErrorType::TIMEOUT;
    case TERSUM_PEER_LOST:
      return c10d::ErrorType::REMOTE_ERROR;
    default:
      return c10d::ErrorType::COMM_ERROR;
  }
}

}  // namespace tersum::torch
