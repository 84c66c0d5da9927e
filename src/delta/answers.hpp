// The answers of a call of a DeltaGather that its Work does not wait for.
#pragma once

#include <cstddef>
#include <deque>
#include <optional>
#include <span>

#include "src/delta/messages.hpp"

namespace tersum::delta {

/// Hears this rank's deputies, and sends this rank's own answers that ask for nothing.
///
/// It touches neither the caller's tensors nor the call's staging memory. Only a piece that was sent
/// as changes can be asked for again, and the own copy holds that piece until the key's next call.
/// A peer that is gone needs nothing more, so that is no failure here. The engine reports it.
class Answers : private Messages {
 public:
  explicit Answers(const Context& context) : Messages(context), context_(context) {}

  /// Hears the answers to all rounds, and sends again what they ask for. It runs beside the call's
  /// pipeline, because two hosts may each wait there for a piece from the other.
  runtime::Task<> hear();
  /// Returns whether all deputies have said that they keep this rank's part. Call it after hear().
  bool all_keep_copies() const noexcept { return all_keep_copies_; }

  /// Tells `owner` that its pieces of the round are right. It never waits.
  runtime::Task<> confirm(int owner, const Round& round);
  /// Waits until all that confirm() has sent has left.
  runtime::Task<> flush();

 private:
  /// Returns the bytes of the transfer, or nothing if its peer is gone.
  runtime::Task<std::optional<std::size_t>> end_of(runtime::Transfer transfer) const;
  runtime::Task<> end_oldest_confirmation();
  runtime::Task<> send_again(int deputy, const Round& round, std::span<const std::byte> is_wrong);

  const Context& context_;
  std::deque<runtime::Transfer> confirmations_;
  bool all_keep_copies_ = true;
};

}  // namespace tersum::delta
