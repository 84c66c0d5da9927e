// What the process does to its sessions: it exits, or it forks.
#pragma once

#include <cstdint>
#include <memory>
#include <utility>
#include <vector>

#include "tersum/error.hpp"

namespace tersum {

class Session;

namespace process {

/// A session in the list of those that live in this process. Goes when nothing of the session runs
/// any more: exit() waits for that.
class Entry {
 public:
  Entry() = default;
  /// When the process exits, the session leaves its job; a forked child has no part in it. The
  /// first call installs what that takes.
  explicit Entry(const std::shared_ptr<Session>& session);
  Entry(Entry&& other) noexcept : key_(std::exchange(other.key_, 0)) {}
  Entry& operator=(Entry&& other) noexcept;
  ~Entry();

 private:
  std::uint64_t key_ = 0;  // 0: in no list
};

/// Returns the sessions that live in this process.
std::vector<std::shared_ptr<Session>> sessions();

/// True from the moment at which exit() has come to the sessions.
bool exits() noexcept;

/// Returns at once unless the process exits. Other threads than the one in exit() are then held for
/// some seconds, which the process hardly lives: an error that they could do nothing about would
/// make them end it in their own way, with another status.
void hold_if_it_exits() noexcept;

/// How many forks lie between this process and the one in which the library was loaded.
unsigned generation() noexcept;

/// Keeps `object` for ever: what must not be destroyed in this process any more.
void keep(std::shared_ptr<const void> object) noexcept;

}  // namespace process
}  // namespace tersum
