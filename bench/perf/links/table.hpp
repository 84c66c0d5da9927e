// `tersum-perf links`: its matrices and its verdict, as text and as JSON.
#pragma once

#include <string>
#include <vector>

#include "perf/links/verdict.hpp"
#include "perf/options.hpp"
#include "tersum/communicator.hpp"

namespace tersum::perf {

/// Returns the two matrices, and a line for each finding.
std::string links_text(const std::vector<Host>& hosts, const Verdict& verdict);

/// Measures all links. All ranks call it, and rank 0 prints. Throws UsageError, or the Error of the
/// call that failed.
void run_links(Communicator& communicator, const Options& options);

}  // namespace tersum::perf
