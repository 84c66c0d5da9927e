// StateCopy: how a newcomer gets the program's state.
#pragma once

#include <chrono>
#include <cstddef>
#include <functional>
#include <future>
#include <span>
#include <vector>

#include "src/elastic/crew.hpp"

namespace tersum::elastic {

/// Copies the state from `donors` to `takers`, in pieces, from a thread of its own. A piece comes
/// from any of the first donors whose hash of it is that of the very first.
///
/// The destructor waits for the copy. Abort the communicator to end it.
class StateCopy {
 public:
  /// Collective. If it `makes_room`, few pieces are under way at a time, and steps can pass them.
  StateCopy(Crew& crew, std::span<const std::size_t> donors, std::span<const std::size_t> takers,
            const std::function<std::vector<std::byte>()>& save, bool makes_room);

  /// Whether this rank's part has ended, in success or not.
  bool wait(std::chrono::milliseconds timeout) const;
  /// Once, when it has. Takers get the state. Error Protocol if a piece has come with another hash.
  std::vector<std::byte> take() { return state_.get(); }

 private:
  std::future<std::vector<std::byte>> state_;
};

}  // namespace tersum::elastic
