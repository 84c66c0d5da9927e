// Compressors from outside this tree, for programs that measure them.
#pragma once

#include <string>

#include "compressors/plugins.hpp"

namespace tersum {

/// Loads the plug-in of the option --load, as TERSUM_PLUGINS would.
inline void load_compressors(const std::string& file) {
  compressors::load_plugin(file);
}

}  // namespace tersum
