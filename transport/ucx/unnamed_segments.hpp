// UCX's segments of shared memory as files without a name, outside of /dev/shm.
//
// UCX makes a file in /dev/shm, fills it, removes its name, and lets peers open it through /proc.
// Containers have little room there, which the program's data loaders need. And a process that is
// killed during those milliseconds leaves the file for ever. No setting of UCX avoids that, so
// libuct's own calls of open(), unlink() and statvfs() are led through here.
#pragma once

#include <string>

namespace tersum::transport {

/// A value for UCX's POSIX_DIR, with which segments are files of memfd_create(). If the user has
/// chosen another folder than /dev/shm, they lie there, without a name if it offers O_TMPFILE.
/// Other users of UCX in this process are not affected. Empty if libuct does not allow it, or if
/// peers are to open segments by name (POSIX_USE_PROC_LINK=n).
std::string folder_for_unnamed_segments();

/// True if the user has told UCX to open its peers' segments by name, and not through /proc.
bool opens_segments_by_name();

}  // namespace tersum::transport
