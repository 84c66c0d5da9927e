// The version of these headers, and of the library at run time.
#pragma once

// The only place where it stands: CMakeLists.txt and pyproject.toml read these three lines.
#define TERSUM_VERSION_MAJOR 2
#define TERSUM_VERSION_MINOR 2
#define TERSUM_VERSION_PATCH 0

namespace tersum {

/// The library's own version, as "MAJOR.MINOR.PATCH".
const char* version() noexcept;

}  // namespace tersum
