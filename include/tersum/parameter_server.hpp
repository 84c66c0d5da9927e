// Parameter server: a model's values live on servers. Workers push gradients there and pull values,
// each at its own pace. Workers and servers may die and come back. docs/reference/parameter-server.md
#pragma once

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "tersum/communicator.hpp"

namespace tersum {

/// What one server needs to know. The workers tell it everything else.
struct ServerOptions {
  /// Where it listens, as "host:port"; without a port a free one. Workers on other hosts need a
  /// name or an address by which they reach this one.
  std::string address = "127.0.0.1";
  /// The file that keeps the state, so that the next server with this file goes on where this one
  /// ends, however it ends. Beside it lies FILE.log, with the pushes that the file does not have
  /// yet. Once the job has finished, FILE.finished keeps other jobs from getting its model. Empty:
  /// the state is lost with the server.
  std::string state = {};
};

/// A server in a thread of this process. `tersum-server` is one as a program.
class ParameterServer {
 public:
  /// Listens from now on. Of `config` it takes job, secret, interface, log, emulate and the
  /// timeouts. Error System if the address is taken, InvalidArgument without a secret, or if the
  /// file is none of a server's.
  explicit ParameterServer(const ServerOptions& options,
                           const Config& config = Config::from_environment());
  /// Stops. Workers wait for another server at this address.
  ~ParameterServer();
  ParameterServer(ParameterServer&&) noexcept;
  ParameterServer& operator=(ParameterServer&&) noexcept;

  /// "127.0.0.1:40123", with the port that it has got.
  const std::string& address() const;

  /// Blocks until all workers have come and gone, at most `timeout`. False if some are still there.
  /// Error System if the server had to stop because it could not write its state.
  bool wait(std::chrono::milliseconds timeout) const;

 private:
  class Implementation;
  std::unique_ptr<Implementation> implementation_;
};

/// Some of a model's values: fp32 in host memory.
struct Parameter {
  /// Unique name: "conv1.weight".
  std::string key;
  /// Number of elements.
  std::size_t count = 0;
  /// What it starts with, [count]. Worker 0's values count, unless the servers have some already.
  /// Read by the constructor only. Null: zeros.
  const float* initial = nullptr;
  /// Compressor of what is pushed, as in Gradient. Empty: the settings decide.
  std::optional<std::string> compressor = {};
};

/// How the servers work. All workers give the same, or those that come later get Mismatch.
struct ParameterOptions {
  /// What a server does with a push:
  /// - "sgd:lr=0.01,momentum=0,decay=0": a step of SGD
  /// - "adam:lr=0.001,beta1=0.9,beta2=0.999,epsilon=1e-08,decay=0": a step of Adam; with decay
  ///   AdamW
  /// - "add": it adds what is pushed to the values. For differences that workers work out
  ///   themselves.
  std::string optimizer = "sgd:lr=0.01";
  /// How far a worker may be ahead of the slowest one, in pushes.
  /// - 0: bulk-synchronous. The next push of each worker makes one step, with their average (with
  ///   "add" their sum). The order of arrival changes no bit.
  /// - s > 0: stale-synchronous. Each push is a step of its own, with a learning rate that is
  ///   divided by the number of workers. Who is s pushes ahead waits in pull().
  /// - kNoLimit: asynchronous. As before, but nobody waits.
  std::uint64_t staleness = 0;
  static constexpr std::uint64_t kNoLimit = ~std::uint64_t{0};
  /// Compressor of what is pulled: "qint:bits=4". What travels then is the difference to what the
  /// worker has, so errors do not add up. It takes no "+ef".
  std::string pull_compressor = "none";
};

/// Counters since the client was made.
struct ParameterStatistics {
  std::uint64_t sent_bytes = 0;      ///< payloads of pushes
  std::uint64_t received_bytes = 0;  ///< payloads of pulls
  std::uint64_t reconnections = 0;   ///< servers that were lost and found again
};

/// A worker: its access to the values on all servers. Each has a part of them, of about the same
/// size.
///
/// What survives what:
/// - A worker that dies or hangs stops nobody: the others go on without it. A new process with the
///   same rank takes its place, and finds the values of now.
/// - A server that dies stops the workers until it is back, at most Config::join_timeout. With a
///   state file no push is lost, and none counts twice.
///
/// Any thread may call. Calls for one parameter keep their order. Errors come from the calls that
/// wait: PeerLost if a server does not come back; Timeout if other workers let this one wait too
/// long.
class ParameterClient {
 public:
  /// Connects with the servers of Config::servers as worker Config::rank of Config::size, which a
  /// launcher may say. Blocks until all of them are there and have values. Error InvalidArgument
  /// without a secret, and Mismatch if the servers have the model of another, finished job.
  explicit ParameterClient(const std::vector<Parameter>& parameters,
                           const ParameterOptions& options = {},
                           const Config& config = Config::from_environment());
  /// The same without servers of their own: each rank of `communicator` has one, which lives as
  /// long as its client. They make their own secret. All ranks must call it.
  ParameterClient(const Communicator& communicator, const std::vector<Parameter>& parameters,
                  const ParameterOptions& options = {});
  /// Waits as flush() does, and says good-bye: nobody waits for this worker any more. If an
  /// exception is under way, it leaves at once.
  ~ParameterClient();
  ParameterClient(ParameterClient&&) noexcept;
  ParameterClient& operator=(ParameterClient&&) noexcept;

  /// Index of the parameter `key` in the constructor's list.
  std::size_t index(std::string_view key) const;

  /// Hands a gradient over, or what else the optimizer takes. The memory is free when it returns.
  /// It waits for nobody, unless more than twice the model is still on its way. `rate` is a factor
  /// of the learning rate, for schedules.
  void push(std::size_t parameter, std::span<const float> gradient, double rate = 1);

  /// Takes the place of push() if this worker has no gradient for the parameter in this step. In an
  /// average it counts as zeros. But a step without any gradient is left out, so momentum and decay
  /// do not move the values, and version() does not grow.
  void skip(std::size_t parameter);

  /// Brings the values, with all pushes of this worker and as many of the others as `staleness`
  /// asks for. Leave the memory alone until the Work is done.
  Work pull(std::size_t parameter, std::span<float> values);

  /// Steps that are in the values of the last pull that is done. Bulk-synchronously it is the same
  /// on all workers; otherwise it counts the pushes of all.
  std::uint64_t version(std::size_t parameter) const;

  /// How many pushes this worker was ahead of the slowest one then. Never above `staleness`.
  std::uint64_t lead(std::size_t parameter) const;

  /// Blocks until the servers have all that was pushed, and will keep it.
  void flush();

  /// Says that the program has failed. The destructor then says no good-bye, so the servers expect
  /// a replacement, and do not take the job for finished.
  void abandon();

  ParameterStatistics statistics() const;

 private:
  class Implementation;
  std::unique_ptr<Implementation> implementation_;
};

}  // namespace tersum
