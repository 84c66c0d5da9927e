// Turns the words behind --compressor into the specs that a run compares.
#pragma once

#include <string>
#include <vector>

namespace tersum::perf {

/// Returns whether a spec is one of `delta`, which is not in the registry of compressors.
bool is_delta(const std::string& spec);

/// Divides words at the commas between specs, and keeps those between a spec's parameters.
std::vector<std::string> split_specs(const std::vector<std::string>& words);

/// Returns the presets, and all other methods with their defaults. If the collective `reduces`,
/// they get the error feedback that they need. Otherwise it returns those that all_gather() takes.
std::vector<std::string> all_specs(bool reduces);

/// Returns whether a spec remembers something between calls, or has rounds or a warm-up.
bool has_state(const std::string& spec);

}  // namespace tersum::perf
