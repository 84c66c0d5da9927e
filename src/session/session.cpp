#include "src/session/session.hpp"

#include <algorithm>
#include <future>
#include <map>
#include <numeric>
#include <thread>

#include "src/base/config.hpp"
#include "src/base/rethrow.hpp"
#include "src/base/slow_thread.hpp"
#include "src/base/standard_streams.hpp"
#include "src/monitor/monitor.hpp"
#include "src/session/elastic_launcher.hpp"
#include "src/session/host.hpp"
#include "src/session/join.hpp"
#include "transport/base/network_interfaces.hpp"
#include "transport/loopback_transport.hpp"
#include "transport/router.hpp"

namespace tersum {
namespace {

using runtime::Engine;
using runtime::EngineOptions;

// Contexts are made without a hint that one thread runs them: exit() in a callback runs the context
// inside of one of its handlers, and Asio would keep from it what such handlers have posted.

/// Spinning helps where every rank has a core for its engine and one for its work; elsewhere it
/// takes the core from the very peer it waits for.
std::chrono::microseconds spin_time(const Config& config, int local_size) {
  if (config.spin.count() >= 0) return config.spin;
  return std::chrono::microseconds(share_of_cores(local_size) >= 2 ? 30 : 0);
}

EngineOptions engine_options(const Config& config, int local_size, std::vector<int> hosts) {
  EngineOptions options;
  options.hosts = std::move(hosts);
  options.spin = spin_time(config, local_size);
  options.connections = std::max(config.connections, 1);
  options.threads = thread_counts(config.threads, share_of_cores(local_size)).compression;
  options.timeout = config.timeout;
  options.shutdown_timeout = config.shutdown_timeout;
  options.heartbeat_timeout = config.heartbeat_timeout;
  options.stall_warning = config.stall_warning;
  options.trace_directory = config.trace;
  return options;
}

/// Numbers for host ids: equal ones get equal numbers.
std::vector<int> number_hosts(const std::vector<std::string>& ids) {
  std::vector<int> numbers;
  std::map<std::string, int> known;
  for (const std::string& id : ids)
    numbers.push_back(known.emplace(id, static_cast<int>(known.size())).first->second);
  return numbers;
}

Communicator world_of(const Config& config, int rank, std::unique_ptr<Engine> engine,
                      std::shared_ptr<Trace> trace) {
  std::vector<int> members(engine->options().hosts.size());
  std::iota(members.begin(), members.end(), 0);
  auto session = std::make_shared<Session>(config, rank, std::move(engine), std::move(trace));
  session->enlist(session);
  auto group = std::make_shared<runtime::Group>(1, rank, members);
  return Communicator(std::make_shared<CommunicatorState>(std::move(session), std::move(group)),
                      false);
}

std::shared_ptr<Trace> make_trace(const Config& config, int rank) {
  if (!config.trace.empty()) prepare_trace_directory(config.trace);
  return std::make_shared<Trace>(rank, !config.trace.empty());
}

/// That is legal, but several processes that each believe to be alone are the usual mistake.
void say_that_it_is_alone(const Config& config) {
  static std::atomic_flag said;
  const Logger log(config.log);
  if (!log.enabled(LogLevel::Warn) || said.test_and_set()) return;
  log.warn(
      "this process is a job of its own, with one rank: no launcher has started it. Start several "
      "ranks with tersum-run -n N, torchrun, mpirun or srun. If you want a single rank, set "
      "TERSUM_RANK=0 and TERSUM_SIZE=1.");
}

}  // namespace

Session::Session(const Config& config, int rank, std::unique_ptr<Engine> engine,
                 std::shared_ptr<Trace> trace)
    : config_(config), rank_(rank), trace_(std::move(trace)), engine_(std::move(engine)) {}

namespace {
thread_local bool is_ending_one = false;
}

bool Session::is_ending_here() noexcept {
  return is_ending_one;
}

Session::~Session() {
  sum_choice_.advise();
  const auto end = [farewell = runtime::Farewell{.after_all = lends_device_memory_}](
                       Engine& engine, const auto& devices) {
    is_ending_one = true;
    engine.leave(farewell);
    engine.join();
    for (const Device& device : devices)
      if (const auto open = device.known.lock()) open->close();
    is_ending_one = false;
  };
  // If the last handle went in a completion callback, the engine cannot join itself.
  if (!engine_->on_engine_thread() && (!leaves_in_background_ || process::exits())) {
    end(*engine_, devices_);
    return;
  }
  process::begin_to_leave(*engine_);
  std::thread([end, entry = std::make_shared<process::Entry>(std::move(entry_)),
               engine = std::shared_ptr<Engine>(std::move(engine_)), trace = trace_,
               devices = std::move(devices_), pools = std::move(pools_)]() mutable {
    end(*engine, devices);
    process::finish_leaving(*engine, [&] {
      engine.reset();
      devices.clear();
      pools.reset();
    });
    entry.reset();  // now the process may exit
  }).detach();
}

void end_with_process(const std::vector<std::shared_ptr<Session>>& sessions) noexcept {
  for (const auto& session : sessions) {
    session->state_ = Session::State::Ended;
    session->sum_choice_.advise();
  }
  const auto leave = [](const Session& session) {
    session.engine_->leave({.reason = "has left the job: its process has ended",
                            .after_all = session.lends_device_memory_,
                            .process_ends = true});
  };
  const auto is_here = [](const auto& session) { return session->engine_->on_engine_thread(); };
  for (const auto& session : sessions)
    if (!is_here(session)) leave(*session);
  for (const auto& session : sessions)
    is_here(session) ? leave(*session) : session->engine_->join_before_exit();
}

void Session::require_usable() const {
  const State state = state_.load(std::memory_order_acquire);
  if (state == State::Usable) return;
  const std::string rank = "rank " + std::to_string(rank_);
  if (state == State::Foreign)
    throw Error(Code::InvalidState, "this process was forked from " + rank +
                                        ", which has the communicator: use it there, or call "
                                        "connect() anew here");
  if (Engine::on_any_engine_thread()) return;  // in a callback: what it starts will not end
  process::hold_if_it_exits();
  throw Error(Code::InvalidState, rank + " has left the job: its process is ending");
}

void Session::keep(const std::shared_ptr<runtime::DeviceCalls>& device) {
  const std::lock_guard lock(mutex_);
  std::erase_if(devices_, [](const Device& entry) { return entry.known.expired(); });
  devices_.push_back({device, device});
}

void Session::let_go(const runtime::DeviceCalls& device) {
  std::shared_ptr<runtime::DeviceCalls> last;  // goes without the lock
  const std::lock_guard lock(mutex_);
  for (Device& entry : devices_)
    if (entry.kept.get() == &device) last = std::exchange(entry.kept, nullptr);
}

std::string Session::address() const {
  return transport::control::offered_addresses(config_.interface, engine_->options().outer_address)
      .front()
      .to_string();
}

std::vector<int> Session::hosts_of(const runtime::Group& group) const {
  std::vector<int> hosts;
  for (const int member : group.members()) hosts.push_back(host_of(member));
  return hosts;
}

bool Session::share_a_host(const runtime::Group& group) const {
  const auto& members = group.members();
  return std::ranges::all_of(
      members, [&](int member) { return host_of(member) == host_of(members.front()); });
}

void Session::run_on_engine(const std::function<void()>& function) const {
  if (engine_->on_engine_thread()) return function();
  std::promise<void> done;
  engine_->submit(runtime::make_command([&] {
    function();
    done.set_value();
  }));
  done.get_future().wait();
}

CommunicatorState::CommunicatorState(std::shared_ptr<Session> owner,
                                     std::shared_ptr<runtime::Group> members)
    : session(std::move(owner)), group(std::move(members)) {
  session->run_on_engine([this] { session->engine().add_group(group); });
}

CommunicatorState::~CommunicatorState() {
  if (!session->usable()) {
    process::keep(std::move(device_));
    process::keep(std::move(messages_));
    process::keep(std::move(compressed_));
    process::keep(std::move(compressed_messages_));
    process::keep(std::move(sums_));
    return;
  }
  for (const Way& way : {device_, messages_ == device_ ? nullptr : messages_, compressed_,
                         compressed_messages_})
    if (way && way->drain()) session->let_go(*way);
  if (sums_ && sums_->drain()) session->let_go(*sums_);
  session->engine().submit(runtime::make_command(
      [engine = &session->engine(), id = group->id()] { engine->remove_group(id); }));
}

Status CommunicatorState::status() {
  if (!session->usable()) {
    try {
      session->require_usable();
    } catch (const Error& error) {
      return error.status();
    }
  }
  if (const Status failure = group->failure(); !failure.is_ok()) return failure;
  Way device;  // that for messages alone tells all by their works
  {
    const std::lock_guard lock(mutex_);
    device = device_;
  }
  return device ? device->status() : Status::ok();
}

void CommunicatorState::keep(const Way& way) {
  session->keep(way);
  group->on_failure([device = std::weak_ptr(device_), messages = std::weak_ptr(messages_)] {
    for (const auto& weak : {device, messages})
      if (const Way open = weak.lock()) open->abort();
  });
}

runtime::DeviceCollectives& CommunicatorState::device() {
  const std::lock_guard lock(mutex_);
  if (!device_) {
    Engine::require_may_block("the first call on device memory");
    session->lend_device_memory();
    device_ = runtime::open_device_collectives(*this, messages_ != nullptr);
    keep(device_);
  }
  return *device_;
}

runtime::DeviceCollectives& CommunicatorState::device_messages() {
  const std::lock_guard lock(mutex_);
  if (!messages_ && device_ && device_->carries_messages()) messages_ = device_;
  if (!messages_) {
    Engine::require_may_block("the first message of device memory");
    messages_ = runtime::open_device_messages(*this);
    keep(messages_);
  }
  return *messages_;
}

runtime::DeviceCalls& CommunicatorState::device_sums() {
  const std::lock_guard lock(mutex_);
  if (!sums_) {
    Engine::require_may_block("the first compressed sum on device memory");
    session->lend_device_memory();
    sums_ = runtime::open_device_sums(*this);
    session->keep(sums_);
  }
  return *sums_;
}

runtime::DeviceCollectives& CommunicatorState::device_for(const runtime::CollectiveCall& call) {
  const bool is_message = call.kind == runtime::CallKind::PointToPoint;
  auto& usual = is_message ? device_messages() : device();
  if (!call.coding || usual.compresses()) return usual;
  const std::lock_guard lock(mutex_);
  Way& way = is_message ? compressed_messages_ : compressed_;
  if (!way) {
    Engine::require_may_block("the first compressed call on device memory");
    way =
        is_message ? runtime::open_device_messages(*this) : runtime::open_device_compressed(*this);
    session->keep(way);  // it has no kernels that a failure would have to end
  }
  return *way;
}

Communicator Communicator::connect(const Config& settings) try {
  runtime::Engine::require_may_block("connect()");
  if (process::exits()) {
    process::hold_if_it_exits();
    throw Error(Code::InvalidState, "the process is ending");
  }
  settings.validate();
  reserve_closed_standard_streams();
  ElasticLauncher().before_connect(settings);
  Config config = settings;
  const Rendezvous rendezvous = find_rendezvous(config);
  const transport::Launch& launch = rendezvous.launch;
  if (launch.source == "single") say_that_it_is_alone(config);
  slow_down_this_thread(
      transport::parse_emulation(config.emulate, launch.rank, launch.size).slowness);
  if (!config.metrics.empty()) monitor::prepare_metrics_directory(config.metrics);
  const auto watched = [&](Communicator world) {
    const Session& session = *world.state()->session;
    const monitor::Placement placement{launch.rank, rendezvous.status_secret, launch.size > 1,
                                       rendezvous.is_local};
    if (launch.size > 1 || !config.metrics.empty())
      session.run_on_engine([&] { monitor::start(session.engine(), config, placement); });
    return world;
  };
  if (launch.size == 1) {
    Logger(config.log, 0).info(job_text(1, 1) + "; transport: loopback");
    return watched(make_local_world(1, config).front());
  }

  auto trace = make_trace(config, launch.rank);
  JoinedJob job = join_job(config, rendezvous);
  EngineOptions options = engine_options(config, job.ranks_on_machine, number_hosts(job.hosts));
  options.relays = job.network.relays;
  options.outer_address = job.control->outer_address();
  auto engine = std::make_unique<Engine>(
      options, std::move(job.context), std::move(job.network.transport), std::move(job.control),
      launch.rank, job.network.addresses, Logger(config.log, launch.rank), trace);
  return watched(world_of(config, launch.rank, std::move(engine), std::move(trace)));
} catch (...) {
  rethrow_as_error("connect");
}

std::vector<Communicator> make_local_world(int size, const Config& config,
                                           const TransportDecorator& decorate) {
  return make_local_world(std::vector<Config>(static_cast<std::size_t>(size), config), decorate);
}

std::vector<Communicator> make_local_world(const std::vector<Config>& configs,
                                           const TransportDecorator& decorate) {
  const int size = static_cast<int>(configs.size());
  auto hub = std::make_shared<transport::LoopbackHub>(size);
  std::vector<std::unique_ptr<transport::Transport>> transports;
  std::vector<std::vector<std::byte>> addresses;
  std::vector<std::string> hosts;
  for (int rank = 0; rank < size; ++rank) {
    auto transport = transport::make_loopback_transport(hub, rank);
    if (decorate) transport = decorate(rank, std::move(transport));
    addresses.push_back(transport->address());
    transports.push_back(std::move(transport));
    hosts.push_back(configs[static_cast<std::size_t>(rank)].host_id);
  }
  std::vector<Communicator> world;
  for (int rank = 0; rank < size; ++rank) {
    const Config& config = configs[static_cast<std::size_t>(rank)];
    auto trace = make_trace(config, rank);
    auto engine =
        std::make_unique<Engine>(engine_options(config, size, number_hosts(hosts)),
                                 std::make_unique<boost::asio::io_context>(),
                                 std::move(transports[static_cast<std::size_t>(rank)]), nullptr,
                                 rank, addresses, Logger(config.log, rank), trace);
    world.push_back(world_of(config, rank, std::move(engine), std::move(trace)));
  }
  return world;
}

}  // namespace tersum
