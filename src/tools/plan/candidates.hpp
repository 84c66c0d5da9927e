// The methods that the planner compares.
#pragma once

#include <string>
#include <vector>

#include "src/tools/plan/ranking.hpp"

namespace tersum::tools {

/// As on the command line. What is empty was not given.
struct Wishes {
  std::string optimizer;
  std::vector<std::string> compressors, syncs, evidence;
};

struct Shortlist {
  /// "adamw"; empty if it was not given.
  std::string optimizer;
  /// With their evidence, and without times: "none", other compressors, and then plans for sync().
  std::vector<Candidate> candidates;
  /// A message for each built-in row of evidence that cannot be read.
  std::vector<std::string> left_out;
};

/// The named methods of each kind; without any, the usual ones and those that the evidence shows to
/// train. Error InvalidArgument for a wrong optimizer, spec or file.
/// `current` is the compressor of a recorded job, which is added unless it is empty.
Shortlist shortlist(const Wishes& wishes, const std::string& current = "");

}  // namespace tersum::tools
