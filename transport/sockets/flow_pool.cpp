#include "transport/sockets/flow_pool.hpp"

#include <pthread.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <cerrno>
#include <csignal>
#include <cstring>
#include <iterator>
#include <system_error>
#include <thread>

#include "tersum/error.hpp"

namespace tersum::transport {
namespace pool {
namespace {

[[noreturn]] void refuse(const std::string& reason) {
  throw Error(Code::System, "cannot drive several connections to a peer (" + reason +
                                "); raise the limits of open files and threads (ulimit -n, -u), "
                                "or set TERSUM_CONNECTIONS=1");
}

Descriptor make_bell() {
  Descriptor bell(::eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK));
  if (!bell) refuse(std::strerror(errno));
  return bell;
}

/// Bells are watched edge-triggered, so nobody has to read them.
void ring(const Descriptor& bell) noexcept {
  const std::uint64_t one = 1;
  [[maybe_unused]] const auto written = ::write(bell.get(), &one, sizeof(one));
}

/// A handler may call exit() or fork(), which wait for the workers.
void block_signals() noexcept {
  sigset_t signals;
  ::sigfillset(&signals);
  for (const int crash : {SIGSEGV, SIGBUS, SIGFPE, SIGILL, SIGTRAP, SIGABRT, SIGSYS}) {
    ::sigdelset(&signals, crash);
  }
  ::pthread_sigmask(SIG_BLOCK, &signals, nullptr);
}

template <class T>
void move_all(std::vector<T>& from, std::vector<T>& to) {
  std::ranges::move(from, std::back_inserter(to));
  from.clear();
}

}  // namespace
}  // namespace pool

class FlowPool::Worker {
 public:
  explicit Worker(FlowPool& owner) : owner_(owner), epoll_(::epoll_create1(EPOLL_CLOEXEC)) {
    tools_.buffers = &owner.buffers_;
    if (!epoll_) pool::refuse(std::strerror(errno));
    if (!owner.has_threads_) return;
    bell_ = pool::make_bell();
    if (!watch(bell_.get(), EPOLLIN, nullptr)) pool::refuse(std::strerror(errno));
    not_during_fork_.emplace(busy_);
    try {
      thread_ = std::thread([this] { run(); });
    } catch (const std::system_error& error) {
      pool::refuse(error.what());
    }
  }
  ~Worker() {
    if (!thread_.joinable()) return;
    stops_ = true;
    pool::ring(bell_);
    thread_.join();
  }
  Worker(const Worker&) = delete;
  Worker& operator=(const Worker&) = delete;

  int epoll() const noexcept { return epoll_.get(); }

  bool watch(int descriptor, std::uint32_t events, Flow* flow) noexcept {
    epoll_event event{};
    event.events = events | EPOLLET;
    event.data.ptr = flow;
    return ::epoll_ctl(epoll_.get(), EPOLL_CTL_ADD, descriptor, &event) == 0;
  }

  /// Whoever holds it may use this worker's flows. The gate keeps a busy worker from taking it
  /// again and again.
  [[nodiscard]] std::unique_lock<std::mutex> lock() {
    const std::lock_guard gate(gate_);
    return std::unique_lock(busy_);
  }

  void send(Flow& flow, const Flow::Piece& piece) { unposted_.emplace_back(&flow, piece); }
  bool has_unposted() const noexcept { return !unposted_.empty(); }
  void post() {
    {
      const std::lock_guard mail(mail_mutex_);
      pool::move_all(unposted_, mail_);
    }
    if (bell_) pool::ring(bell_);
  }

  // The rest is for the thread that drives it.

  bool is_active() const noexcept { return !active_.empty(); }

  /// Asks epoll, which may take so many milliseconds.
  void look(int timeout) {
    std::array<epoll_event, 64> events{};
    for (int count = events.size(); count == std::ssize(events); timeout = 0) {
      count = ::epoll_wait(epoll_.get(), events.data(), events.size(), timeout);
      const auto held = lock();
      for (const epoll_event& event :
           std::span(events).first(static_cast<std::size_t>(std::max(count, 0)))) {
        auto* const flow = static_cast<Flow*>(event.data.ptr);
        if (flow == nullptr) continue;
        flow->note(event.events);
        activate(*flow);
      }
    }
  }

  /// Gives each flow that has something to do one turn.
  void turn() {
    take_mail();
    moving_.swap(active_);
    for (Flow* const flow : moving_) {
      const auto held = lock();
      flow->is_active = false;
      if (flow->move(tools_)) activate(*flow);
      if (!tools_.events.empty()) owner_.publish(tools_.events);
    }
    moving_.clear();
  }

 private:
  void run() {
    pool::block_signals();
    (void)::pthread_setname_np(::pthread_self(), "tersum-flows");
    while (!stops_) {
      look(is_active() ? 0 : -1);
      turn();
    }
  }

  void activate(Flow& flow) {
    if (!std::exchange(flow.is_active, true)) active_.push_back(&flow);
  }

  void take_mail() {
    const auto held = lock();
    const std::lock_guard mail(mail_mutex_);
    for (const auto& [flow, piece] : mail_) {
      flow->queue(piece);
      activate(*flow);
    }
    mail_.clear();
  }

  FlowPool& owner_;
  Descriptor epoll_, bell_;
  std::vector<std::pair<Flow*, Flow::Piece>> unposted_, mail_;
  std::mutex mail_mutex_, gate_, busy_;
  std::optional<NotDuringFork> not_during_fork_;
  Flow::Tools tools_;
  std::vector<Flow*> active_, moving_;
  std::atomic<bool> stops_ = false;
  std::thread thread_;
};

FlowPool::FlowPool(std::size_t threads) : has_threads_(threads > 0) {
  if (has_threads_) bell_ = pool::make_bell();
  while (workers_.size() < std::max<std::size_t>(threads, 1)) {
    workers_.push_back(std::make_unique<Worker>(*this));
  }
}

FlowPool::~FlowPool() {
  if (::getpid() == process_) return;
  // A child of fork() has none of the threads, and cannot wait for them.
  for (auto& worker : workers_) [[maybe_unused]]
    const Worker* const left = worker.release();
}

int FlowPool::descriptor() const noexcept {
  return has_threads_ ? bell_.get() : workers_.front()->epoll();
}

/// The first flows carry most, so those of the two directions begin at different workers.
FlowPool::Worker& FlowPool::worker_of(const Flow& flow) const noexcept {
  const Flow::Options& of = flow.options();
  const std::size_t first =
      static_cast<std::size_t>(of.peer) + (of.sends ? workers_.size() / 2 : 0);
  return *workers_[(first + of.index) % workers_.size()];
}

Flow* FlowPool::adopt(const Flow::Options& options, Descriptor socket,
                      std::unique_ptr<Encryption> encryption) {
  Flow& flow = flows_.emplace_back(options, std::move(socket), std::move(encryption));
  Worker& worker = worker_of(flow);
  const auto held = worker.lock();
  const std::uint32_t events = EPOLLIN | EPOLLRDHUP | (options.sends ? EPOLLOUT : EPOLLIN);
  return worker.watch(flow.socket(), events, &flow) ? &flow : nullptr;
}

void FlowPool::send(Flow& flow, const Flow::Piece& piece) {
  worker_of(flow).send(flow, piece);
}

void FlowPool::expect(int peer, std::uint64_t number, std::span<std::byte> buffer) {
  buffers_.add(peer, number, buffer);
}

void FlowPool::forget(int peer, std::uint64_t number, std::span<Flow* const> flows) {
  buffers_.remove(peer, number);
  for (Flow* const flow : flows) {
    if (flow == nullptr) continue;
    const auto held = worker_of(*flow).lock();
    flow->forget(number);
  }
}

void FlowPool::close(Flow& flow, bool has_loans) {
  Worker& worker = worker_of(flow);
  const auto held = worker.lock();
  if (flow.socket() >= 0) (void)::epoll_ctl(worker.epoll(), EPOLL_CTL_DEL, flow.socket(), nullptr);
  flow.close(has_loans);
}

void FlowPool::publish(std::vector<FlowEvent>& events) {
  std::unique_lock lock(events_mutex_);
  const bool rings = has_threads_ && events_.empty();
  pool::move_all(events, events_);
  lock.unlock();
  if (rings) pool::ring(bell_);
}

std::vector<FlowEvent> FlowPool::move(bool is_woken) {
  if (!is_woken && is_idle()) return {};
  for (const auto& worker : workers_) {
    if (worker->has_unposted()) worker->post();
  }
  if (!has_threads_) {
    if (is_woken) workers_.front()->look(0);
    workers_.front()->turn();
  }
  const std::lock_guard lock(events_mutex_);
  return std::exchange(events_, {});
}

bool FlowPool::is_idle() const noexcept {
  return std::ranges::none_of(workers_, &Worker::has_unposted) &&
         (has_threads_ || !workers_.front()->is_active());
}

}  // namespace tersum::transport
