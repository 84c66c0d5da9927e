#include "src/parameters/client.hpp"

#include <algorithm>
#include <cstring>
#include <exception>
#include <limits>
#include <numeric>
#include <utility>

#include "compressors/rules.hpp"
#include "compressors/text.hpp"
#include "compressors/wire/hash.hpp"
#include "src/base/config.hpp"
#include "src/base/slow_thread.hpp"
#include "src/engine/work_state.hpp"
#include "src/session/lasting_secret.hpp"
#include "transport/control/launch.hpp"
#include "transport/control/text.hpp"

namespace tersum::parameters {
namespace {

/// Parts are no smaller, unless their parameter is, and no larger: heartbeats go between them.
constexpr std::uint64_t kSmallestPart = 1024, kLargestPart = 4u << 20;
constexpr std::uint64_t kLargestWhole = 512u << 20;  // elements of what may not be cut

[[noreturn]] void refuse(const std::string& why) {
  throw Error(Code::InvalidArgument, why);
}

std::uint64_t random_number() {
  std::uint64_t number = 0;
  std::memcpy(&number, transport::control::random_nonce().data(), sizeof(number));
  return number | 1;  // 0 stands for nobody
}

void check_pushes(const Compressor& compressor, const std::string& key) {
  if (compressor.traits().aggregation == Aggregation::Rounds)
    refuse(
        key + ": " + compressor.spec() +
        " needs all ranks at once, and a parameter server hears them one by one: choose a method "
        "without rounds");
  if (compressor.traits().sends_changes || compressor.traits().dense_steps > 0)
    refuse(key + ": " + compressor.spec() +
           " belongs to an exchange of gradients: leave out '+ef21' and '+warmup'");
}

void check_pulls(const Compressor& compressor) {
  check_pushes(compressor, "pull_compressor");
  if (compressor.make_state(1) != nullptr)
    refuse("pull_compressor " + compressor.spec() +
           " remembers what it leaves out, and pulls do so anyway: leave out '+ef' and "
           "'+momentum', or "
           "choose another method");
  if (!compressor.traits().feeds_back)
    refuse("pull_compressor " + compressor.spec() +
           " can be wrong by more than the values themselves: choose another method");
}

}  // namespace

std::vector<Agreement> share_out(std::deque<ClientParameter>& parameters, std::size_t servers) {
  std::vector<Agreement> agreements(servers);
  std::vector<std::uint64_t> elements(servers);
  for (ClientParameter& parameter : parameters) {
    const std::uint64_t push = parameter.push->traits().block_count,
                        pull = parameter.pull->traits().block_count;
    const std::uint64_t block = std::lcm(push, pull);  // 0: it may not be cut
    std::uint64_t size = parameter.count;
    if (block > 0) {
      size = std::clamp((parameter.count + servers - 1) / servers, kSmallestPart, kLargestPart);
      size = (size + block - 1) / block * block;
    } else if (size > kLargestWhole) {
      refuse(parameter.key + " is too large for " + parameter.push->spec() +
             ", which needs it whole");
    }
    for (std::uint64_t offset = 0; offset < parameter.count; offset += size) {
      const std::uint64_t count = std::min(size, parameter.count - offset);
      const auto least =
          static_cast<std::size_t>(std::ranges::min_element(elements) - elements.begin());
      parameter.places.push_back({least, agreements[least].parts.size(), offset, count});
      agreements[least].parts.push_back(
          {parameter.key, offset, count, parameter.push->spec(), parameter.pull->spec()});
      elements[least] += count;
    }
  }
  return agreements;
}

Client::Client(const std::vector<Parameter>& parameters, const ParameterOptions& options,
               Config config, std::unique_ptr<Server> own)
    : config_(std::move(config)), own_(std::move(own)) {
  config_.validate();
  for (const std::string_view server : compressors::split(config_.servers, ','))
    if (!server.empty()) servers_.emplace_back(server);
  if (servers_.empty())
    refuse("there is no parameter server: start tersum-server, and say where in TERSUM_SERVERS");
  require_secret(config_, "a worker of parameter servers", "the servers and all workers");
  transport::check_options(
      transport::RouterOptions{.secret = config_.secret, .encrypt = config_.encrypt == "tls"});
  // Where rank 0 is does not matter here.
  const auto launch = transport::detect_launch(
      {config_.rank, config_.size, config_.local_rank, config_.local_size, servers_.front()},
      transport::process_environment());
  rank_ = launch.rank;
  workers_ = static_cast<std::size_t>(launch.size);
  describe(parameters, options);

  std::vector<Agreement> agreements = share_out(parameters_, servers_.size());
  for (Agreement& agreement : agreements) {
    agreement.workers = workers_;
    agreement.optimizer = Optimizer(options.optimizer).spec();
    agreement.staleness = options.staleness;
    agreement.seed = config_.seed;
  }
  try {
    connect(agreements, samples(parameters, agreements));
    bring_first_values(parameters);
  } catch (...) {
    abandon();  // or the servers that have answered would take the job for finished
    throw;
  }
}

void Client::describe(const std::vector<Parameter>& parameters, const ParameterOptions& options) {
  const compressors::CompressorRules pushes(config_.compressor, config_.compressor_rules,
                                            config_.compress_min_bytes);
  const compressors::CompressorRules pulls(options.pull_compressor, "", config_.compress_min_bytes);
  check_pulls(*make_compressor(options.pull_compressor));
  for (const Parameter& given : parameters) {
    if (!index_.emplace(given.key, index_.size()).second)
      refuse("two parameters have the name " + compressors::quoted(given.key));
    ClientParameter& parameter = parameters_.emplace_back();
    parameter.key = given.key;
    parameter.count = given.count;
    parameter.hash = compressors::key_hash(given.key);
    parameter.push = pushes.choose(given.key, given.count, DType::Float32, given.compressor);
    parameter.pull = pulls.choose(given.key, given.count, DType::Float32, std::nullopt);
    check_pushes(*parameter.push, given.key);
    parameter.state = parameter.push->make_state(given.count);
    if (parameter.pull->traits().name != "none") parameter.known.resize(given.count);
    model_bytes_ += given.count * sizeof(float);
  }
}

/// Of the first weights, for each server. Only those of worker 0 count.
std::vector<Sample> Client::samples(const std::vector<Parameter>& parameters,
                                    const std::vector<Agreement>& agreements) const {
  std::vector<Sample> all(agreements.size());
  for (std::size_t i = 0; rank_ == 0 && i < parameters.size(); ++i) {
    const float* const first = parameters[i].initial;
    for (const auto& place : parameters_[i].places) {
      const Sample own = sample_of(first != nullptr ? first + place.offset : nullptr, place.count,
                                   agreements[place.server].parts.size());
      all[place.server].insert(all[place.server].end(), own.begin(), own.end());
    }
  }
  return all;
}

void Client::connect(const std::vector<Agreement>& agreements, const std::vector<Sample>& first) {
  const auto emulated =
      transport::parse_emulation(config_.emulate, rank_, static_cast<int>(workers_));
  slow_down_this_thread(emulated.slowness);
  const auto port = own_ ? own_->port() : make_port(emulated.link);
  const std::uint64_t process = random_number();
  const transport::SocketOptions shared = own_ ? own_->sockets() : socket_options(config_);
  for (std::size_t i = 0; i < servers_.size(); ++i) {
    transport::JoinRequest request;
    request.rank = rank_;
    request.size = static_cast<int>(workers_);
    const auto [host, number] = transport::parse_endpoint(servers_[i]);
    request.root_host = host;
    request.root_ports = {number};
    request.root_name = "the parameter server";
    request.root_setting = "TERSUM_SERVERS";
    request.interface = config_.interface;
    request.job = config_.job;
    request.secret = config_.secret;
    request.settings = text_of(agreements[i]) + encryption_setting(config_);
    request.join_timeout = config_.join_timeout;
    request.heartbeat_timeout = config_.heartbeat_timeout;
    LetterWriter opening;
    write(opening, first[i]);
    write(opening, agreements[i]);
    const bool is_own = own_ && servers_[i] == own_->address();  // they share a host
    transport::SocketOptions sockets = shared;
    if (is_own) sockets.settings.rate_limit = nullptr;
    connections_.push_back(std::make_unique<Connection>(
        std::move(request), std::move(sockets), opening.take(), process, outbox_,
        is_own ? nullptr : port, Logger(config_.log, rank_)));
  }
  std::unique_lock lock(outbox_->mutex);
  // A little longer than connections wait for their servers: they know better what is wrong.
  const auto limit = config_.join_timeout + std::chrono::seconds(1);
  const bool in_time = outbox_->changed.wait_for(lock, limit, [&] {
    return outbox_->welcomes == servers_.size() || !outbox_->failure.is_ok();
  });
  if (!outbox_->failure.is_ok()) throw Error(outbox_->failure);
  if (!in_time) {
    outbox_->failure = {
        Code::Timeout,
        "the parameter servers wait for worker 0, who brings the first values, and has not "
        "come within " +
            transport::control::duration_text(config_.join_timeout)};
    throw Error(outbox_->failure);
  }
}

void Client::bring_first_values(const std::vector<Parameter>& parameters) {
  if (rank_ != 0) return;
  const auto server_with = [this](Holds holds) {
    const auto has = [holds](const auto& server) { return server->holds() == holds; };
    return static_cast<std::size_t>(std::ranges::find_if(connections_, has) - connections_.begin());
  };
  const std::size_t fresh = server_with(Holds::Nothing), used = server_with(Holds::TrainedValues);
  if (std::max(fresh, used) < servers_.size())
    throw Error(Code::Mismatch, "the parameter server at " + servers_[used] +
                                    " has a part of a trained model, but that at " +
                                    servers_[fresh] +
                                    " has nothing: start all servers with their state files to "
                                    "resume, or all with new files for a new job");
  for (std::size_t i = 0; i < parameters.size(); ++i) {
    for (const auto& place : parameters_[i].places) {
      Connection& server = *connections_[place.server];
      if (server.holds() != Holds::Nothing) continue;
      Connection::Bytes values;
      if (const float* first = parameters[i].initial) {
        values.resize(place.count * sizeof(float));
        std::memcpy(values.data(), first + place.offset, values.size());
      }
      LetterWriter fields;
      fields.number(place.part);
      server.send(Say::First, std::move(fields), std::move(values));
    }
  }
}

Client::~Client() {
  const bool in_order = std::uncaught_exceptions() == 0 && !outbox_->is_abandoned;
  try {
    if (in_order) flush();
  } catch (const Error&) {  // they have heard of it, or do not want to know
  }
  outbox_->is_abandoned = !in_order;
  connections_.clear();
  try {
    if (in_order && own_) (void)own_->wait(config_.timeout);  // others may still need it
  } catch (const Error&) {
  }
}

std::size_t Client::index(std::string_view key) const {
  const auto found = index_.find(std::string(key));
  if (found != index_.end()) return found->second;
  std::vector<std::string> known;
  for (const ClientParameter& parameter : parameters_) known.push_back(parameter.key);
  refuse("there is no parameter " + compressors::quoted(key) + compressors::suggestion(key, known));
}

ClientParameter& Client::parameter(std::size_t index) {
  require_here();
  if (index < parameters_.size()) return parameters_[index];
  refuse("there is no parameter number " + std::to_string(index) + ", only " +
         std::to_string(parameters_.size()));
}

ClientParameter& Client::parameter(std::size_t index, std::size_t count) {
  ClientParameter& found = parameter(index);
  if (found.count == count) return found;
  refuse(found.key + " has " + std::to_string(found.count) + " elements, not " +
         std::to_string(count));
}

void Client::push(std::size_t index, std::span<const float> gradient, double rate) {
  ClientParameter& target = parameter(index, gradient.size());
  {
    std::unique_lock lock(outbox_->mutex);
    outbox_->changed.wait(
        lock, [&] { return outbox_->bytes <= 2 * model_bytes_ || !outbox_->failure.is_ok(); });
    if (!outbox_->failure.is_ok()) throw Error(outbox_->failure);
  }
  const std::lock_guard lock(target.push_mutex);
  for (const auto& place : target.places) {
    Connection::Bytes payload(target.push->max_payload_bytes(place.count));
    payload.resize(target.push->compress(
        gradient.subspan(place.offset, place.count),
        {config_.seed, target.steps, target.hash, place.offset, static_cast<std::uint32_t>(rank_)},
        target.state.get(), payload));
    sent_bytes_ += payload.size();
    LetterWriter fields;
    fields.number(place.part);
    fields.number(target.steps);
    fields.real(rate);
    connections_[place.server]->send(Say::Push, std::move(fields), std::move(payload));
  }
  if (target.state) target.state->commit();
  ++target.steps;
}

void Client::skip(std::size_t index) {
  ClientParameter& target = parameter(index);
  if (const std::lock_guard lock(outbox_->mutex); !outbox_->failure.is_ok())
    throw Error(outbox_->failure);
  const std::lock_guard lock(target.push_mutex);
  for (const auto& place : target.places) {
    LetterWriter fields;
    fields.number(place.part);
    connections_[place.server]->send(Say::Skip, std::move(fields), {});
  }
}

/// A pull under way, in several parts.
struct Client::Pulling {
  Pulling(ClientParameter& wanted, std::span<float> into)
      : parameter(wanted), values(into), missing(wanted.places.size()) {}

  ClientParameter& parameter;
  std::span<float> values;
  std::shared_ptr<WorkState> work = std::make_shared<WorkState>();
  std::mutex mutex;
  std::size_t missing;
  std::uint64_t version = std::numeric_limits<std::uint64_t>::max();
  std::uint64_t lead = 0;
  Status failure;

  void end(const PulledValues* found, const Status& why) {
    std::unique_lock lock(mutex);
    if (failure.is_ok()) failure = why;
    if (found != nullptr) {
      version = std::min(version, found->version);
      lead = std::max(lead, found->lead);
    }
    if (--missing > 0) return;
    lock.unlock();
    if (failure.is_ok()) {
      const std::lock_guard pull_lock(parameter.pull_mutex);
      parameter.version = version;
      parameter.lead = lead;
    }
    work->complete(failure);
  }
};

std::shared_ptr<WorkState> Client::pull(std::size_t index, std::span<float> values) {
  const auto pulling = std::make_shared<Pulling>(parameter(index, values.size()), values);
  if (pulling->missing == 0) pulling->work->complete({});
  for (const auto& place : pulling->parameter.places) {
    const auto answer = [this, pulling, place](const PulledValues* found, Status why) {
      try {
        if (found != nullptr) take(*pulling, place, *found);
      } catch (const Error& error) {
        why = error.status();
      }
      pulling->end(found, why);
    };
    connections_[place.server]->pull(place.part, config_.timeout, answer);
  }
  return pulling->work;
}

void Client::take(const Pulling& pulling, const ClientParameter::Place& place,
                  const PulledValues& found) {
  static const auto dense = make_compressor("none");
  ClientParameter& target = pulling.parameter;
  const SliceContext context{config_.seed, found.version, target.hash, place.offset, kReducerRank};
  const auto values = pulling.values.subspan(place.offset, place.count);
  received_bytes_ += found.payload.size();
  if (target.known.empty()) return dense->decompress(found.payload, context, values);
  const auto known = std::span(target.known).subspan(place.offset, place.count);
  if (found.is_whole) {
    dense->decompress(found.payload, context, known);
  } else {
    target.pull->decompress_add(found.payload, context, 1, known);
  }
  std::ranges::copy(known, values.begin());
}

std::uint64_t Client::version(std::size_t index) {
  ClientParameter& target = parameter(index);
  const std::lock_guard lock(target.pull_mutex);
  return target.version;
}

std::uint64_t Client::lead(std::size_t index) {
  ClientParameter& target = parameter(index);
  const std::lock_guard lock(target.pull_mutex);
  return target.lead;
}

/// A forked child has none of the threads.
void Client::require_here() const {
  if (generation_ != process::generation())
    throw Error(Code::InvalidState,
                "this process was forked from the one that has the ParameterClient: make one here");
}

void Client::flush() {
  require_here();
  std::unique_lock lock(outbox_->mutex);
  outbox_->changed.wait(lock, [&] { return outbox_->letters == 0 || !outbox_->failure.is_ok(); });
  if (!outbox_->failure.is_ok()) throw Error(outbox_->failure);
}

ParameterStatistics Client::statistics() const {
  const std::lock_guard lock(outbox_->mutex);
  return {sent_bytes_, received_bytes_, outbox_->reconnections};
}

}  // namespace tersum::parameters
