// The hosts of a job: how users list them, and at which addresses they are.
#pragma once

#include <string>
#include <vector>

namespace tersum::tools {

struct Host {
  std::string name;  ///< as ssh takes it
  int ranks = 0;
  bool is_local = false;  ///< this machine, which needs no ssh
};

/// Fills the hosts of `list` ("a:2,b:2") or else of `file` (lines such as "a slots=2") with `ranks`
/// ranks, in their order, and returns those that get any. A host without a number has one slot, and
/// the slots of a repeated host add up. Throws std::invalid_argument.
std::vector<Host> assign_ranks(const std::string& list, const std::string& file, int ranks);

/// This machine's address on its route to `host`, or an empty string. It sends nothing.
std::string own_address_towards(const std::string& host);
/// The address of a network interface, preferably of IPv4. Throws std::runtime_error without one.
std::string address_of_interface(const std::string& name);
bool is_loopback(const std::string& address);
std::string own_host_name();

}  // namespace tersum::tools
