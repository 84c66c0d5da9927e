// Everything that decodes bytes from outside, each by itself: for a fuzzer, and for the inputs that it
// has found.
#pragma once

#include <cstddef>
#include <functional>
#include <span>
#include <stdexcept>
#include <string>
#include <vector>

#include "conformance/compressors_support.hpp"

namespace tersum::test {

struct Decoder {
  /// The spec of a compressor, or what the bytes are: "control hello".
  std::string name;
  /// Takes any bytes at all. Throws if the decoder does anything but decode them or refuse them in the
  /// way that it should.
  std::function<void(std::span<const std::byte>)> feed;
  /// Bytes that make sense.
  std::vector<Bytes> examples;
};

/// All of them.
std::vector<Decoder> decoders();

/// Payloads of all compressors, with headers that fit.
std::vector<Decoder> payload_decoders();
/// Several of them, as compressed all-gathers and messages have them.
Decoder coded_decoder();
/// The changes of a piece of weights.
Decoder changes_decoder();
/// What ranks say in the rounds of methods that have some.
std::vector<Decoder> rounds_decoders();
/// Messages of the control plane, of named calls, and of the socket transport.
std::vector<Decoder> message_decoders();
Decoder socket_decoder();
/// What compressors remember: one decoder for each kind of state.
std::vector<Decoder> state_decoders();
/// What programs save and load: checkpoints, and the file of a parameter server.
std::vector<Decoder> saved_decoders();
Decoder earlier_checkpoint_decoder();
Decoder server_log_decoder();
/// Specs and rules, and the tables and timelines of tersum-plan.
std::vector<Decoder> text_decoders();

/// Decodes a payload in every way there is, and says whether it is one of `count` elements. Throws
/// std::logic_error if the ways disagree, or if one changes anything before it refuses.
bool decodes(const Compressor& compressor, std::span<const std::byte> payload, std::size_t count);

/// What all payloads here were encoded with.
inline constexpr SliceContext kFuzzContext{.seed = 1, .step = 2, .key = 3};

/// A small matrix, of which something is remembered.
inline constexpr std::size_t kRows = 3, kRow = 2, kCount = kRows * kRow;

/// Calls `decode`. False if it refuses in this way; all other errors go through.
template <Code kRefusal = Code::Protocol, class Function>
bool accepts(const Function& decode) {
  try {
    decode();
    return true;
  } catch (const Error& error) {
    if (error.code() != kRefusal) throw;
    return false;
  }
}

/// Whether `into` loads the bytes. Throws std::logic_error if it refuses them, and is not as before.
template <class Saved>
bool loads(Saved& into, std::span<const std::byte> bytes) {
  const Bytes before = into.save();
  if (accepts<Code::InvalidArgument>([&] { into.load(bytes); })) return true;
  if (into.save() != before) throw std::logic_error("load: changed by what it has refused");
  return false;
}

/// Numbers out of an input; zeros when it has ended.
class Input {
 public:
  explicit Input(std::span<const std::byte> bytes) : rest_(bytes) {}

  bool at_end() const noexcept { return rest_.empty(); }
  std::span<const std::byte> take(std::size_t count) {
    const auto taken = rest_.first(std::min(count, rest_.size()));
    rest_ = rest_.subspan(taken.size());
    return taken;
  }
  std::size_t byte() {
    const auto one = take(1);
    return one.empty() ? 0 : std::to_integer<std::size_t>(one.front());
  }
  std::size_t word() {
    const std::size_t low = byte();
    return low | byte() << 8;
  }
  std::span<const std::byte> rest() { return take(rest_.size()); }

 private:
  std::span<const std::byte> rest_;
};

}  // namespace tersum::test
