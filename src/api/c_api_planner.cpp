// C interface: the planner's estimates.
#include <cmath>
#include <limits>

#include "src/api/c_api.hpp"
#include "src/planner/assumed_cost.hpp"

namespace tersum::c_api {
namespace {

/// Returns the seconds of an all-reduce for each element, or NaN if they depend on its shape.
double seconds_per_element(const char* compressor, const planner::Network& network) {
  if (compressor == nullptr || network.ranks < 2 || std::isnan(network.gbit) || network.gbit <= 0)
    throw Error(Code::InvalidArgument,
                "an estimate needs a compressor, two hosts or more, and a positive rate");
  const auto costs = planner::assumed_costs(Config{}, {"none", compressor});
  // The planner's gradient has no shape, so a compressor for matrices leaves it dense.
  if (costs.back().compressor != "none" && costs.back().sent_ratio >= costs.front().sent_ratio)
    return std::numeric_limits<double>::quiet_NaN();
  return 1e-9 * sizeof(float) * planner::on_network(costs.back(), 2, network).link.beta_ns_per_byte;
}

}  // namespace
}  // namespace tersum::c_api

int tersum_estimate_exchange(const char* compressor, int hosts, double bytes_per_second,
                             int on_gpus, double* seconds) {
  return tersum::c_api::guarded([&] {
    tersum::c_api::required(seconds, "seconds") = tersum::c_api::seconds_per_element(
        compressor, {.ranks = hosts, .gbit = 8e-9 * bytes_per_second, .on_gpus = on_gpus != 0});
  });
}
