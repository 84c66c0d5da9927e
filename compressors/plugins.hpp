// Plug-ins: shared libraries that add compressors to the registry. TERSUM_PLUGINS names them.
#pragma once

#include <string>
#include <string_view>

namespace tersum::compressors {

inline constexpr const char* kPluginsVariable = "TERSUM_PLUGINS";

/// Loads a shared library, and registers what its function `extern "C" void
/// tersum_compressors(void (*add)(tersum::CompressorEntry))` adds. A name without a slash is looked
/// up in the working directory, and then where the dynamic loader looks. The library stays loaded,
/// and loading it again does nothing. Any thread. Error InvalidArgument names the file and the
/// cause.
void load_plugin(const std::string& file);

/// Does the same for each file of a value of TERSUM_PLUGINS. ':', ',' and ';' separate the files.
void load_plugins(std::string_view files);

/// Loads the plug-ins that the environment names, unless that was done or load_plugins() was
/// called. The registry calls it, so that no spec is parsed without them. Throws as load_plugin().
void load_plugins_of_environment();

/// Returns the sorted names of the methods that plug-ins have added, or "none".
std::string methods_of_plugins();

}  // namespace tersum::compressors
