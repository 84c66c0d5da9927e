// A worker's side of parameter servers: which elements are where, and the calls.
#pragma once

#include <atomic>
#include <cstddef>
#include <cstdint>
#include <deque>
#include <memory>
#include <mutex>
#include <span>
#include <string>
#include <string_view>
#include <unordered_map>
#include <vector>

#include "src/base/process.hpp"
#include "src/parameters/connection.hpp"
#include "src/parameters/server.hpp"
#include "tersum/parameter_server.hpp"

namespace tersum::parameters {

/// One parameter as its worker sees it.
struct ClientParameter {
  /// Where some of its elements live.
  struct Place {
    std::size_t server;
    std::size_t part;  ///< number in the server's agreement
    std::uint64_t offset;
    std::uint64_t count;
  };

  std::string key;
  std::uint64_t count = 0;
  std::uint64_t hash = 0;  ///< of the key
  std::shared_ptr<const Compressor> push, pull;
  std::vector<Place> places;

  std::mutex push_mutex;  ///< guards the next two
  std::unique_ptr<CompressorState> state;
  std::uint64_t steps = 0;

  /// What the servers know that this worker has, if pulls are compressed. Each place belongs to the
  /// thread of its connection.
  std::vector<float> known;

  std::mutex pull_mutex;  ///< guards the next two
  std::uint64_t version = 0;
  std::uint64_t lead = 0;
};

/// Shares the parameters' elements out to `servers`, evenly, and returns what each agrees to. The
/// same on all workers.
std::vector<Agreement> share_out(std::deque<ClientParameter>& parameters, std::size_t servers);

class Client {
 public:
  /// `own` may be null; otherwise this worker keeps that server.
  Client(const std::vector<Parameter>& parameters, const ParameterOptions& options, Config config,
         std::unique_ptr<Server> own);
  ~Client();

  std::size_t index(std::string_view key) const;
  void push(std::size_t parameter, std::span<const float> gradient, double rate);
  void skip(std::size_t parameter);
  std::shared_ptr<WorkState> pull(std::size_t parameter, std::span<float> values);
  std::uint64_t version(std::size_t parameter);
  std::uint64_t lead(std::size_t parameter);
  void flush();
  void abandon() noexcept { outbox_->is_abandoned = true; }
  ParameterStatistics statistics() const;

 private:
  struct Pulling;

  void require_here() const;
  void describe(const std::vector<Parameter>& parameters, const ParameterOptions& options);
  std::vector<Sample> samples(const std::vector<Parameter>& parameters,
                              const std::vector<Agreement>& agreements) const;
  void connect(const std::vector<Agreement>& agreements, const std::vector<Sample>& first);
  void bring_first_values(const std::vector<Parameter>& parameters);
  ClientParameter& parameter(std::size_t index, std::size_t count);
  ClientParameter& parameter(std::size_t index);
  void take(const Pulling& pulling, const ClientParameter::Place& place,
            const PulledValues& values);

  const Config config_;
  const unsigned generation_ = process::generation();
  int rank_ = 0;
  std::size_t workers_ = 1;
  std::unique_ptr<Server> own_;
  std::vector<std::string> servers_;
  std::deque<ClientParameter> parameters_;
  std::unordered_map<std::string, std::size_t> index_;
  std::size_t model_bytes_ = 0;
  std::shared_ptr<Outbox> outbox_ = std::make_shared<Outbox>();
  std::atomic<std::uint64_t> sent_bytes_{0}, received_bytes_{0};
  std::vector<std::unique_ptr<Connection>> connections_;  ///< one for each server; they go first
};

}  // namespace tersum::parameters
