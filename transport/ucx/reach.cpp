#include "transport/ucx/reach.hpp"

#include <algorithm>
#include <array>
#include <set>
#include <sstream>
#include <string_view>

#include "tersum/error.hpp"

namespace tersum::transport {
namespace {

/// These copy, or talk to their own process, and carry no messages to others.
constexpr std::array<std::string_view, 10> kCopiers = {
    "cma",      "knem",      "self",     "cuda_copy", "cuda_ipc",
    "gdr_copy", "rocm_copy", "rocm_ipc", "rocm_gdr",  "ze_copy"};
constexpr std::array<std::string_view, 3> kInsideHosts = {"posix", "sysv", "xpmem"};

bool can_talk(const UcxReach& one, const UcxReach& other) {
  const auto names = [](const UcxReach& reach) {
    std::istringstream text(reach.transports);
    std::set<std::string> found;
    for (std::string name; text >> name;) found.insert(name);
    return found;
  };
  const std::set<std::string> theirs = names(other);
  return std::ranges::any_of(names(one), [&](const std::string& name) {
    return theirs.contains(name) && std::ranges::find(kCopiers, name) == kCopiers.end() &&
           (one.host == other.host || std::ranges::find(kInsideHosts, name) == kInsideHosts.end());
  });
}

[[noreturn]] void refuse(const std::vector<UcxReach>& reach, std::size_t one, std::size_t other) {
  const std::string a = "rank " + std::to_string(one), b = "rank " + std::to_string(other);
  const bool together = reach[one].host == reach[other].host;
  if (together && reach[one].choice == reach[other].choice) {
    throw Error(Code::Mismatch,
                a + " and " + b + " have no transport in common, though both have " +
                    reach[one].choice +
                    ": check /dev/shm and UCX's variables, or set TERSUM_TRANSPORT=tcp");
  }
  throw Error(Code::Mismatch,
              a + " and " + b + (together ? "" : ", on different hosts,") +
                  " have no transport in common: " + a + " has " + reach[one].choice + ", " + b +
                  " has " + reach[other].choice +
                  (together ? "; give all ranks the same"
                            : "; ranks on different hosts need a network: tcp or auto"));
}

}  // namespace

void check_reach(const std::vector<UcxReach>& reach) {
  // Ranks with equal transports are alike. One of them, and one on another host, stand for all: who
  // reaches that one does it over a network, and so reaches those of its own host, too.
  std::vector<std::size_t> samples;
  for (std::size_t rank = 0; rank < reach.size(); ++rank) {
    std::size_t alike = 0;
    bool same_host = false;
    for (const std::size_t sample : samples) {
      if (!can_talk(reach[sample], reach[rank])) refuse(reach, sample, rank);
      if (reach[sample].transports != reach[rank].transports) continue;
      ++alike;
      same_host |= reach[sample].host == reach[rank].host;
    }
    if (alike == 0 || (alike == 1 && !same_host)) samples.push_back(rank);
  }
}

}  // namespace tersum::transport
