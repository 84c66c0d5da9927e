// Hosts as users list them, after -H or in a hostfile.
#pragma once

#include <string>
#include <string_view>
#include <vector>

namespace tersum::tools {

struct ListedHost {
  std::string name;  ///< as ssh takes it: "node1", "me@node1" or "me@fd00::1"
  int slots = 1;

  bool operator==(const ListedHost&) const = default;
};

/// Reads entries that commas separate. An entry is "[USER@]HOST[:SLOTS]", with an IPv6 address in
/// brackets. Open MPI's words may follow: slots=, max_slots=, username=, and their other spellings.
/// Without slots, a host has its max_slots, or else one. Throws Error InvalidArgument for all else.
std::vector<ListedHost> parse_host_list(std::string_view list);

/// Reads a file or pipe of up to 1 MiB with such an entry on each line. It skips Open MPI's
/// comments: after `#` or `//`, and between `/*` and `*/`.
std::vector<ListedHost> read_hostfile(const std::string& path);

}  // namespace tersum::tools
