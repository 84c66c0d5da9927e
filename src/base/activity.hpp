// What a rank is doing, at one moment. Ranks are those of the world.
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <set>
#include <string>

#include "tersum/error.hpp"

namespace tersum {

struct Activity {
  struct Call {
    std::string name;
    double seconds = 0;  ///< since it began; of one that is over, since it ended
  };

  std::optional<Call> call{};         ///< the oldest one in flight
  std::optional<Call> last_call{};    ///< that has ended
  std::set<int> awaited{};            ///< by `call`
  std::map<int, std::string> late{};  ///< whom it finally waits for: "has not called barrier #3"
  std::map<int, Call> heard{};        ///< the call of each peer's last message
  std::set<int> left{};               ///< have said good-bye
  std::uint64_t calls = 0;            ///< that have ended; each slice of an exchange is one
  double busy_seconds = 0;            ///< with a call in flight
  Status failure{};                   ///< of the job
};

}  // namespace tersum
