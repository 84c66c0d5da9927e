// C interface: the planner's estimates.
#include <cmath>
#include <limits>

#include "src/api/c_api.hpp"
#include "src/planner/assumed_cost.hpp"

int tersum_estimate_exchange(const char* compressor, int hosts, double bytes_per_second,
                             int on_gpus, double* seconds) {
  return tersum::c_api::guarded([&] {
    namespace planner = tersum::planner;
    double& result = tersum::c_api::required(seconds, "seconds");
    if (compressor == nullptr || hosts < 2 || std::isnan(bytes_per_second) || bytes_per_second <= 0)
      throw tersum::Error(tersum::Code::InvalidArgument,
                          "an estimate needs a compressor, two hosts or more, and a positive rate");
    const auto costs = planner::assumed_costs(tersum::Config{}, {"none", compressor});
    const planner::Network network{
        .ranks = hosts, .gbit = 8e-9 * bytes_per_second, .on_gpus = on_gpus != 0};
    const planner::ExchangeCost cost = planner::on_network(costs.back(), 2, network);
    result = 1e-9 * sizeof(float) * cost.link.beta_ns_per_byte;
    // The planner's gradient has no shape, so a compressor for matrices leaves it dense.
    if (cost.compressor != "none" && costs.back().sent_ratio >= costs.front().sent_ratio)
      result = std::numeric_limits<double>::quiet_NaN();
  });
}
