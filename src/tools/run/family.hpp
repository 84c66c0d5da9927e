// The processes that come from this one, however far down, whatever group or session they moved to.
#pragma once

#include <sys/types.h>

#include <cstdint>
#include <map>

namespace tersum::tools {

/// From now on whoever loses its parent down there becomes a child of this process, so that
/// waitpid() says ECHILD only when none of them is left.
void adopt_orphans();

void signal_descendants(int signal);

/// Kills and waits for them until none is left. One that not even SIGKILL can end, because it waits
/// for a device, is left behind after a second.
void kill_descendants();

/// Tells ranks that finish, say with a checkpoint, from ranks that hang.
class Activity {
 public:
  /// Whether one of the descendants has done something since the last call: its main thread ran,
  /// any thread used processor time, or one waits for a disk.
  bool seen();

 private:
  std::map<pid_t, std::uint64_t> used_;
};

}  // namespace tersum::tools
