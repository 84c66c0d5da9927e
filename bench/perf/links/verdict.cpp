#include "perf/links/verdict.hpp"

#include <algorithm>
#include <limits>

namespace tersum::perf {
namespace {

constexpr double kInfinity = std::numeric_limits<double>::infinity();

/// Says which costs are far above the median. A cost is a time, or the reciprocal of a bandwidth.
struct Limit {
  double factor, margin;

  bool is_passed(double cost, double median) const {
    return cost > factor * median && cost > median + margin;
  }
};
// The best of a host's links varies less than a single one, so a host at half the rate is found.
constexpr Limit kHostBandwidth{1 / 0.6, 0}, kLinkBandwidth{2, 0};
// The margins, in microseconds, leave room for the time that a busy host takes to wake a thread.
constexpr Limit kLatency{4, 500}, kExchange{2, 1000};

/// Of two middle costs it takes the lower one, so that half of them may be slow.
double median_of(std::vector<double> costs) {
  std::ranges::sort(costs);
  return costs[(costs.size() - 1) / 2];
}

Direction direction_of(bool out, bool in) {
  if (out && in) return Direction::Both;
  return out ? Direction::Out : Direction::In;
}

/// Judges one quantity, and adds what it finds to a verdict.
class Judge {
 public:
  Judge(Quantity quantity, const std::vector<Host>& hosts, const std::vector<Link>& links,
        Verdict& verdict)
      : quantity_(quantity),
        hosts_(hosts),
        links_(links),
        verdict_(verdict),
        host_of_(hosts_of_ranks(hosts)),
        costs_(hosts.size(), std::vector<double>(hosts.size())),
        missed_medians_(costs_) {
    for (const Link& link : links) {
      double& cost = costs_[host_of(link.from)][host_of(link.to)];
      cost = std::max(cost, cost_of(link));
    }
  }

  Matrix run() {
    if (hosts_.size() > 2) find_hosts();  // Nothing tells the two ends of a single link apart.
    find_links();
    for (std::size_t index = 0; index < links_.size(); ++index) {
      if (is_suspect(links_[index])) verdict_.is_suspect[index] = true;
    }
    Matrix matrix(hosts_.size(), std::vector<Cell>(hosts_.size()));
    for_each_cell([&](std::size_t from, std::size_t to) {
      matrix[from][to] = {value_of(costs_[from][to]), missed_medians_[from][to] > 0};
    });
    return matrix;
  }

 private:
  bool is_latency() const { return quantity_ == Quantity::Latency; }
  double cost_of(const Link& link) const {
    return is_latency() ? link.latency_us : 1 / link.gbit_per_s;
  }
  double value_of(double cost) const { return is_latency() ? cost : 1 / cost; }
  Limit host_limit() const { return is_latency() ? kLatency : kHostBandwidth; }
  std::size_t host_of(int rank) const { return host_of_[static_cast<std::size_t>(rank)]; }

  template <class Visit>
  void for_each_cell(const Visit& visit) const {
    for (std::size_t from = 0; from < hosts_.size(); ++from) {
      for (std::size_t to = 0; to < hosts_.size(); ++to) {
        if (from != to) visit(from, to);
      }
    }
  }

  bool is_suspect(const Link& link) const {
    const double median = missed_medians_[host_of(link.from)][host_of(link.to)];
    return median > 0 && host_limit().is_passed(cost_of(link), median);
  }

  void find_hosts() {
    std::vector<double> best_out(hosts_.size(), kInfinity), best_in = best_out;
    for_each_cell([&](std::size_t from, std::size_t to) {
      best_out[from] = std::min(best_out[from], costs_[from][to]);
      best_in[to] = std::min(best_in[to], costs_[from][to]);
    });
    const double median_out = median_of(best_out), median_in = median_of(best_in);
    for (std::size_t host = 0; host < hosts_.size(); ++host) {
      const bool out = host_limit().is_passed(best_out[host], median_out);
      const bool in = host_limit().is_passed(best_in[host], median_in);
      if (!out && !in) continue;
      for (std::size_t peer = 0; peer < hosts_.size(); ++peer) {
        if (out) missed_medians_[host][peer] = median_out;
        if (in) missed_medians_[peer][host] = median_in;
      }
      const double cost =
          std::min(out ? best_out[host] : kInfinity, in ? best_in[host] : kInfinity);
      verdict_.findings.push_back({quantity_, host, std::nullopt, direction_of(out, in),
                                   value_of(cost), value_of(out ? median_out : median_in),
                                   slow_ranks(host, out, in)});
    }
  }

  std::vector<int> slow_ranks(std::size_t host, bool out, bool in) const {
    std::vector<int> ranks = hosts_[host].ranks;
    for (const Link& link : links_) {
      if (is_suspect(link)) continue;
      if (out) std::erase(ranks, link.from);
      if (in) std::erase(ranks, link.to);
    }
    return ranks;
  }

  void find_links() {
    std::vector<double> remaining;
    for_each_cell([&](std::size_t from, std::size_t to) {
      if (missed_medians_[from][to] == 0) remaining.push_back(costs_[from][to]);
    });
    if (remaining.empty()) return;
    const double median = median_of(remaining);
    const Limit limit = is_latency() ? kLatency : kLinkBandwidth;
    const auto is_slow = [&](std::size_t from, std::size_t to) {
      return missed_medians_[from][to] == 0 && limit.is_passed(costs_[from][to], median);
    };
    for_each_cell([&](std::size_t from, std::size_t to) {
      if (!is_slow(from, to)) return;
      const bool back = is_slow(to, from);
      missed_medians_[from][to] = median;
      if (back) missed_medians_[to][from] = median;
      const double cost = std::min(costs_[from][to], back ? costs_[to][from] : kInfinity);
      verdict_.findings.push_back(
          {quantity_, from, to, direction_of(true, back), value_of(cost), value_of(median), {}});
    });
  }

  Quantity quantity_;
  const std::vector<Host>& hosts_;
  const std::vector<Link>& links_;
  Verdict& verdict_;
  std::vector<std::size_t> host_of_;
  std::vector<std::vector<double>> costs_;
  /// For a cell that belongs to a finding it has that finding's median cost, and else 0.
  std::vector<std::vector<double>> missed_medians_;
};

}  // namespace

Verdict judge_links(const std::vector<Host>& hosts, const std::vector<Link>& links) {
  Verdict verdict;
  verdict.is_suspect.resize(links.size());
  verdict.bandwidth = Judge(Quantity::Bandwidth, hosts, links, verdict).run();
  verdict.latency = Judge(Quantity::Latency, hosts, links, verdict).run();
  return verdict;
}

SlowestRank judge_ranks(int ranks, const std::vector<Pair>& pairs,
                        const std::vector<double>& times_us) {
  SlowestRank slowest;
  slowest.times_us.assign(static_cast<std::size_t>(ranks), kInfinity);
  for (std::size_t index = 0; index < pairs.size(); ++index) {
    for (const int rank : {pairs[index].first, pairs[index].second}) {
      double& best = slowest.times_us[static_cast<std::size_t>(rank)];
      best = std::min(best, times_us[index]);
    }
  }
  const auto longest = std::ranges::max_element(slowest.times_us);
  slowest.rank = static_cast<int>(longest - slowest.times_us.begin());
  slowest.median_us = median_of(slowest.times_us);
  slowest.stands_out = kExchange.is_passed(*longest, slowest.median_us);
  return slowest;
}

}  // namespace tersum::perf
