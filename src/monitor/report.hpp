// The JSON documents of tersum-status. docs/reference/monitoring.md describes their fields.
#pragma once

#include <set>
#include <span>
#include <string>
#include <vector>

#include "src/engine/engine.hpp"

namespace tersum::monitor {

/// The metrics and tersum-status show means over so many optimizer steps.
constexpr std::size_t kRecentSteps = 12;

/// How long ago the bounds of the job's last steps were, the oldest first.
using Periods = std::span<const runtime::Clock::duration>;

/// What one rank says of itself, how long it has waited in the `periods`, and what it has last heard
/// of the `silent` ranks. On the engine's thread.
std::string rank_report(runtime::Engine& engine, int rank, Periods periods,
                        const std::set<int>& silent);

/// All `reports` by rank, and what follows from them. One that is empty, or makes no sense, is that
/// of a silent rank, unless the rank has `left`.
std::string job_report(const std::string& job, const std::vector<std::string>& reports,
                       Periods periods, const std::set<int>& left);

/// `text` with U+FFFD for bytes that are no UTF-8.
std::string valid_utf8(const std::string& text);

}  // namespace tersum::monitor
