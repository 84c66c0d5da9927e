// UCX's segments of shared memory as files without a name, so that a killed rank leaves none behind.
//
// UCX makes a file, fills it, removes its name, and lets peers open it through /proc. A process that is
// killed during those milliseconds leaves the file for ever, and no setting of UCX avoids that. So
// libuct's own calls of open() and unlink() are led through here, where O_TMPFILE takes the name's place.
#pragma once

#include <string>

namespace tersum::transport {

/// A value for UCX's POSIX_DIR, with which segments lie without a name in the folder that UCX is set to.
/// Other users of UCX in this process are not affected. On a file system without O_TMPFILE they have
/// names for a moment. Empty if libuct does not allow it, or if peers are to open segments by name
/// (POSIX_USE_PROC_LINK=n), as between containers that share /dev/shm but not their processes.
std::string folder_for_unnamed_segments();

}  // namespace tersum::transport
