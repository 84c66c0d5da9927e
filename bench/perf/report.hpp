// What rank 0 prints, and the same as JSON and as charts.
#pragma once

#include <fmt/format.h>

#include <cstddef>
#include <cstdint>
#include <nlohmann/json.hpp>
#include <optional>
#include <string>
#include <vector>

#include "perf/compressed/measure.hpp"
#include "perf/environment.hpp"
#include "perf/links/verdict.hpp"
#include "perf/options.hpp"
#include "perf/timing.hpp"
#include "perf/units.hpp"
#include "tersum/communicator.hpp"

namespace tersum::perf {

/// The NCCL that ours is measured against; empty: none.
struct Peer {
  std::string version, library;
};

/// NCCL's part of a measurement.
struct Comparison {
  Timing timing;
  std::int64_t wrong = -1;  ///< summed over ranks; -1: not checked
};

/// One form of one size: out of place or in place.
struct Measurement {
  Timing timing;
  double wire_bytes = 0;    ///< sent by one rank in one call, mean over ranks
  std::int64_t wrong = -1;  ///< summed over ranks; -1: not checked
  std::optional<Comparison> nccl;
};

struct Row {
  std::size_t size_bytes = 0;
  std::size_t count = 0;
  std::optional<Measurement> out_of_place, in_place;
};

/// Creates the file that an option names, if it names one. Error System if that cannot be.
void check_writable(const std::string& option, const std::string& path);

/// Prints if it is rank 0's, and counts on every rank.
class Report {
 public:
  /// Opens the files at once. Error System if that cannot be. `note`: lines for the header.
  Report(const Options& options, const Environment& environment, bool prints, std::string note);

  void header(const Peer& nccl = {});
  void add(const Row& row);
  void add(const std::string& spec, std::size_t asked_bytes, const CompressedResult& result);
  /// `bytes`: what the ranks have exchanged to find it.
  void add(const SlowestRank& slowest, std::size_t bytes);
  /// Prints the last lines and writes the files. Returns true if nothing was wrong.
  bool finish();

 private:
  template <class... Values>
  void print(fmt::format_string<Values...> format, Values&&... values) const;
  void print_compressor();
  void print_titles();
  void print_row(const std::string& spec, std::size_t bytes, const CompressedResult& result,
                 const nlohmann::ordered_json& json);
  std::string bandwidth(double gb_per_s) const { return unit_.number(8 * gb_per_s); }
  bool shows_names() const { return options_.compressors.size() > 1; }
  /// The link has columns of its own where ranks also send inside their hosts.
  bool shows_link() const {
    return environment_.host_count > 1 && environment_.host_count < environment_.ranks;
  }
  nlohmann::ordered_json add_measurement(const Row& row,
                                         const std::optional<Measurement>& measurement);
  void add_comparison(const Measurement& measurement, nlohmann::ordered_json& json);
  std::string row_start(std::size_t size_bytes, std::size_t count) const;
  nlohmann::ordered_json timing_json(std::size_t size_bytes, const Timing& timing,
                                     const char* prefix);

  const Options& options_;
  const Environment& environment_;
  bool prints_;
  std::string note_;
  RateUnit unit_;
  bool shows_shapes_ = false;
  nlohmann::ordered_json document_;
  double bus_sum_ = 0;
  int bus_count_ = 0;
  std::int64_t wrong_ = 0;
  std::vector<double> ratios_;  ///< NCCL's time over ours
};

}  // namespace tersum::perf
