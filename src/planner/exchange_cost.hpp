// What it costs to exchange gradients with a compressor: measured with real exchanges, and for
// networks that are not here.
#pragma once

#include <chrono>
#include <cstddef>
#include <functional>
#include <optional>
#include <string>
#include <vector>

#include "scheduler/simulator.hpp"
#include "tersum/communicator.hpp"

namespace tersum::planner {

struct ExchangeCost {
  /// Its spec, as it was given.
  std::string compressor;
  /// Of a slice, by its bytes before compression.
  scheduler::LinkCost link;
  /// What a rank sends for each byte of gradients.
  double sent_ratio = 0;
  /// Every rank sends its payload to all others, so that more ranks mean more bytes.
  bool gathers = false;
};

/// What is exchanged for a measurement.
struct Probe {
  std::size_t most_bytes = std::size_t{32} << 20;
  /// ExchangeOptions::in_place, as PyTorch's gradients have it.
  bool in_place = true;
  /// Called after each compressor, with the costs so far.
  std::function<void(const std::vector<ExchangeCost>&)> after_each = {};
};

/// One cost for each of `compressors`, whose first is "none". Collective: all ranks get the same
/// result, after some tenths of a second for each. Error InvalidArgument for a wrong spec.
std::vector<ExchangeCost> measure_exchanges(Communicator communicator,
                                            const std::vector<std::string>& compressors,
                                            const Probe& probe = {});

/// The same with two ranks inside this process, so that nothing but computing takes time.
std::vector<ExchangeCost> measure_here(const Config& config,
                                       const std::vector<std::string>& compressors);

/// A network that need not be here.
struct Network {
  int ranks = 2;
  /// Rate of each rank's link, each way.
  double gbit = 0;
  /// What an exchange takes however small it is; none: as it was measured.
  std::optional<std::chrono::nanoseconds> start_up = {};
  /// Gradients are on GPUs, which compress faster than any network takes the bytes.
  bool on_gpus = false;
};

/// What `cost`, measured between `ranks`, would be on `network`. Slices are compressed while others
/// travel, so the slower of the two counts.
ExchangeCost on_network(ExchangeCost cost, int ranks, const Network& network);

}  // namespace tersum::planner
