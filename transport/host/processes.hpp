// What the kernel tells of other processes on this host.
#pragma once

#include <sys/types.h>

#include <string>
#include <vector>

namespace tersum::transport {

struct Ancestor {
  pid_t pid = 0;
  std::string name;                    ///< as `ps` shows it: at most 15 characters
  std::vector<std::string> arguments;  ///< its command line, with the program
};

/// Returns the calling process's parent, that one's parent and so on, as far as /proc shows them.
std::vector<Ancestor> ancestors();

/// Whether the other end of a TCP connection at a loopback address belongs to a user other than
/// this process's and root. False for other addresses, and where the kernel does not tell.
bool leads_to_another_user(int socket) noexcept;

}  // namespace tersum::transport
