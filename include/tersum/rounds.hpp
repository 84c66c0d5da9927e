// RoundsCompressor: the interface of methods whose ranks talk several times in a step. PowerSGD
// sums one factor before it computes the other; others need a common scale, or indices that a
// leader chooses. See docs/design/adding-a-compressor.md.
#pragma once

#include <coroutine>
#include <cstddef>
#include <cstdint>
#include <exception>
#include <memory>
#include <span>
#include <utility>
#include <variant>
#include <vector>

#include "tersum/compressor.hpp"

namespace tersum {

/// Numbers that become their sum (or maximum) over all ranks. All ranks give as many, and get the
/// same bits: sums are made in rank order, those of integers wrap.
struct Reduce {
  void* data = nullptr;
  std::size_t count = 0;
  DType dtype = DType::Float32;
  ReduceOp op = ReduceOp::Sum;

  template <class T>
  explicit Reduce(std::span<T> numbers, ReduceOp how = ReduceOp::Sum) noexcept
      : data(numbers.data()), count(numbers.size()), dtype(kDTypeOf<T>), op(how) {}
};

/// Messages between pairs of ranks. What one rank sends, the other must receive.
struct Messages {
  struct Out {
    int to;
    std::span<const std::byte> bytes;
  };
  struct In {
    int from;
    std::span<std::byte> bytes;  ///< room for the message; after the round, the message
  };
  std::span<const Out> out;
  std::span<In> in;
};

/// What ranks do together at a time. All ranks yield the same kind of round for a gradient. Memory
/// stays valid until the coroutine goes on.
using Round = std::variant<Reduce, Messages>;

/// A coroutine that co_yields its rounds, and goes on when one is over. It may run on another thread
/// each time. One that calls another: `for (Rounds r = other(); r.next();) co_yield r.round();`
class [[nodiscard]] Rounds {
 public:
  struct promise_type {
    Rounds get_return_object() { return Rounds(Handle::from_promise(*this)); }
    std::suspend_always initial_suspend() const noexcept { return {}; }
    std::suspend_always final_suspend() const noexcept { return {}; }
    std::suspend_always yield_value(const Round& next) noexcept {
      round = next;
      return {};
    }
    void return_void() const noexcept {}
    void unhandled_exception() noexcept { error = std::current_exception(); }

    Round round = Messages{};
    std::exception_ptr error;
  };

  Rounds(Rounds&& other) noexcept : handle_(std::exchange(other.handle_, nullptr)) {}
  Rounds& operator=(Rounds&&) = delete;
  ~Rounds() {
    if (handle_) handle_.destroy();
  }

  /// Computes up to the next round; false if there is none. Rethrows what the coroutine throws.
  bool next() {
    handle_.resume();
    if (auto error = std::exchange(handle_.promise().error, nullptr)) std::rethrow_exception(error);
    return !handle_.done();
  }
  const Round& round() const noexcept { return handle_.promise().round; }

 private:
  using Handle = std::coroutine_handle<promise_type>;
  explicit Rounds(Handle handle) noexcept : handle_(handle) {}
  Handle handle_;
};

/// One rank's part in the exchange of one gradient. The memory outlives the coroutine.
struct Contribution {
  std::span<const float> input;
  /// To be written: the sum over all ranks of what the method makes of their inputs. The same bits on
  /// all ranks. Averages are divided later.
  std::span<float> sum;
  /// For error feedback: the memory of `input`, or empty. Once the method has read the input for the
  /// last time, it subtracts what has arrived of it. All that is subtracted, on all ranks, is `sum`.
  std::span<float> rest;
  /// For momentum correction: velocities, or empty. Sparse methods set 0 where an element was sent.
  std::span<float> velocity;
  /// Of the gradient, as it was registered; its product is the number of elements.
  std::span<const std::size_t> shape;
  /// What make_shaped_state() gave.
  CompressorState* state = nullptr;
  SliceContext context;
  int rank = 0;
  int ranks = 1;

  /// Element `index` has arrived with this value.
  void take_off(std::size_t index, float value) const noexcept {
    if (!rest.empty()) rest[index] -= value;
    if (!velocity.empty()) velocity[index] = 0;
  }
  /// The method is linear: of each rank's input an equal part of the sum counts as arrived.
  void take_off_share() const noexcept {
    for (std::size_t i = 0; i < rest.size(); ++i) rest[i] -= sum[i] / static_cast<float>(ranks);
  }
};

/// A method with rounds. Its traits say Aggregation::Rounds and block_count 0: it gets whole
/// gradients. It computes on CPUs; gradients on GPUs are copied there and back, unless Tersum
/// has a twin of the method.
class RoundsCompressor : public Compressor {
 public:
  /// The exchange of one gradient. Several run at once; each must yield the same rounds on all ranks,
  /// whatever the input is. Messages come from the network: Error Protocol if they make no sense.
  virtual Rounds exchange(Contribution part) const = 0;

  /// State for a gradient of this shape, or null if the method remembers nothing.
  virtual std::unique_ptr<CompressorState> make_shaped_state(
      std::span<const std::size_t> shape) const;

  // What one rank alone would get, as fp32: for tests and measurements of the error. No exchange
  // sends these payloads.
  std::size_t max_payload_bytes(std::size_t count) const final;
  std::unique_ptr<CompressorState> make_state(std::size_t count) const final;
  std::size_t compress(std::span<const float> input, const SliceContext& context,
                       CompressorState* state, std::span<std::byte> payload) const final;
  void decompress(std::span<const std::byte> payload, const SliceContext& context,
                  std::span<float> output) const final;
  void decompress_add(std::span<const std::byte> payload, const SliceContext& context, float scale,
                      std::span<float> accumulator) const final;
  void clear_sent(std::span<const std::byte> payload, const SliceContext& context,
                  std::span<float> values) const final;
};

/// The messages of one round, with the memory that they arrive in.
class Mail {
 public:
  /// `bytes` stay where they are until the round is over.
  void send(int to, std::span<const std::byte> bytes) { out_.push_back({to, bytes}); }
  void receive(int from, std::size_t most_bytes) {
    room_.push_back(std::make_unique_for_overwrite<std::byte[]>(most_bytes));
    in_.push_back({from, {room_.back().get(), most_bytes}});
  }
  /// The same message to all others, and one of up to `most_bytes` from each of them.
  void gather(const Contribution& part, std::span<const std::byte> bytes, std::size_t most_bytes);

  Round round() noexcept { return Messages{out_, in_}; }
  /// After the round: what `rank` has sent.
  std::span<const std::byte> from(int rank) const;

 private:
  std::vector<Messages::Out> out_;
  std::vector<Messages::In> in_;
  std::vector<std::unique_ptr<std::byte[]>> room_;
};

}  // namespace tersum
