// The table and the JSON file of tersum-nccl-tests.
#pragma once

#include <cstdint>
#include <nlohmann/json.hpp>
#include <optional>
#include <string>

#include "perf/environment.hpp"
#include "perf/nccl_tests/command.hpp"
#include "perf/report.hpp"

namespace tersum::perf::nccl_tests {

/// All ranks of the job make the same calls, and rank 0 prints.
class Table {
 public:
  /// Prints the header, with `notes` in it. `group_size` is the number of ranks in a collective.
  /// Error System if the JSON file cannot be written.
  Table(Communicator& world, const Command& command, const Environment& environment, int group_size,
        const std::string& notes);

  /// Adds a row that was measured with `options`.
  void add(const Options& options, const Row& row);
  /// Prints the last lines and writes the JSON file. Returns true if nothing was wrong, and the
  /// bandwidth has reached what NCCL_TESTS_MIN_BW asks for.
  bool finish();

 private:
  void print(const std::string& text) const;
  double reported_time(const Timing& timing);
  nlohmann::ordered_json add_form(const Row& row, const std::optional<Measurement>& measurement);

  Communicator& world_;
  const Command& command_;
  int group_size_;
  nlohmann::ordered_json document_;
  double bus_sum_ = 0;
  std::int64_t bus_count_ = 0, wrong_ = 0;
};

}  // namespace tersum::perf::nccl_tests
