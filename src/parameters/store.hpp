// The values on one server, and what happens to them. Knows no network, no clock and no file: the
// same events in the same order give the same bits.
#pragma once

#include <cstddef>
#include <cstdint>
#include <deque>
#include <iosfwd>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "src/parameters/agreement.hpp"
#include "src/parameters/finished_job.hpp"
#include "src/parameters/optimizer.hpp"
#include "tersum/compressor.hpp"

namespace tersum::parameters {

/// A push that has come.
struct Push {
  std::size_t worker = 0;
  std::uint64_t number = 0;  ///< of the worker's pushes to this server: 1, 2, ...
  std::size_t part = 0;
  std::uint64_t step = 0;  ///< how often the worker had pushed the parameter before
  double rate = 1;
};

/// What a pull brings.
struct Answer {
  std::uint64_t version = 0;
  std::uint64_t lead = 0;  ///< pushes of the worker that the slowest one lacks
  bool is_whole = true;    ///< false: the difference to what the worker has
  std::shared_ptr<const std::vector<std::byte>> payload;
};

class Store {
 public:
  /// Error InvalidArgument or Protocol if it is none that a server can keep to.
  explicit Store(Agreement agreement);

  const Agreement& agreement() const noexcept { return agreement_; }

  // Events. A server writes them to its journal first.

  /// The first values of a part: fp32, or nothing for zeros. Later ones are ignored. It counts as
  /// the worker's push number `number`.
  void initialise(std::size_t worker, std::uint64_t number, std::size_t part,
                  std::span<const std::byte> values);
  /// A worker is there: the same process as before, or another one.
  void come(std::size_t worker, std::uint64_t process);
  /// Nobody waits for this worker any more.
  void go(std::size_t worker);
  /// An empty `gradient` says that the worker has none in this step.
  void push(const Push& push, std::vector<float> gradient);

  // Questions.

  /// Error Protocol if the payload is none for this push.
  std::vector<float> decode(const Push& push, std::span<const std::byte> payload) const;
  bool has_values() const noexcept { return missing_ == 0; }
  bool has_stepped() const noexcept;
  /// Whether all workers that have ever come have gone.
  bool is_deserted() const noexcept;
  /// Of the present values, and of those that worker 0 has pulled last.
  Sample sample() const;
  Sample pulled_sample() const;
  bool is_here(std::size_t worker) const { return workers_.at(worker).here; }
  std::uint64_t process(std::size_t worker) const { return workers_.at(worker).process; }
  /// Number of the last push of this process.
  std::uint64_t last(std::size_t worker) const { return workers_.at(worker).last; }

  /// The values for a worker, or nothing if it has to wait for others.
  std::optional<Answer> pull(std::size_t worker, std::size_t part);
  /// For whom this worker waits.
  std::vector<int> late(std::size_t worker, std::size_t part) const;
  /// The worker has lost what pulls have brought: the next one brings all.
  void forget(std::size_t worker);

  /// Everything but what pulls have brought.
  void save(std::ostream& out) const;
  static Store load(std::istream& in);

 private:
  struct Gradient {
    std::vector<float> values;  ///< empty: the worker has none
    double rate;
  };
  using Values = std::shared_ptr<const std::vector<float>>;
  struct Shard {
    std::vector<float> values;  ///< empty: there are none yet
    std::vector<std::vector<float>> moments;
    std::uint64_t version = 0;
    std::vector<std::uint64_t>
        clocks;  ///< pushes of each worker; who comes back starts with the slowest
    std::vector<std::deque<Gradient>> waiting;  ///< of each worker: not in a step yet
    std::shared_ptr<const Compressor> push, pull;
    std::vector<Values> known;  ///< what each worker has, if pulls are compressed
    Sample pulled;              ///< by worker 0
    /// The last answer serves all workers that have the same.
    struct {
      Values from, to;
      Answer answer;
    } last;
  };
  struct Worker {
    std::uint64_t process = 0;
    std::uint64_t last = 0;
    bool here = true;
  };

  Shard& shard(std::size_t part);
  const Shard& shard(std::size_t part) const { return const_cast<Store*>(this)->shard(part); }
  void set_values(Shard& shard, std::vector<float> values);
  void advance(Shard& shard);
  void step(Shard& shard, std::span<const float> gradient, double rate);
  std::uint64_t slowest(const Shard& shard) const;
  bool may_pull(const Shard& shard, std::size_t worker) const;
  void make_answer(Shard& shard, const Part& part, std::size_t worker) const;

  Agreement agreement_;
  Optimizer optimizer_;
  std::vector<Worker> workers_;
  std::vector<Shard> shards_;  ///< one for each part
  std::size_t missing_ = 0;    ///< parts without values
};

}  // namespace tersum::parameters
