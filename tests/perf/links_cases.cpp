// What tersum-perf concludes from given measurements of links, and how it plans and sizes them.
#include <gtest/gtest.h>

#include <algorithm>
#include <functional>
#include <numeric>
#include <set>
#include <sstream>

#include "perf/links/probe.hpp"
#include "perf/links/table.hpp"
#include "perf/units.hpp"

namespace tersum::perf {
namespace {

std::vector<Host> hosts_with(const std::vector<int>& counts) {
  std::vector<Host> hosts;
  int rank = 0;
  for (const int count : counts) {
    Host& host = hosts.emplace_back(Host{"node" + std::to_string(hosts.size()), {}});
    for (int i = 0; i < count; ++i) host.ranks.push_back(rank++);
  }
  return hosts;
}

std::vector<Host> single_ranks(int count) {
  return hosts_with(std::vector<int>(static_cast<std::size_t>(count), 1));
}

using Change = std::function<void(Link&)>;

/// Judges links of 0.8 to 1 Gbit/s and 50 to 250 us, after `change` has seen each.
Verdict judged(const std::vector<Host>& hosts, const Change& change) {
  std::vector<Link> links;
  for (const auto [a, b] : pairs_of_all_hosts(hosts)) {
    for (const auto [from, to] : {Pair{a, b}, Pair{b, a}}) {
      links.push_back({from, to, 1 - (from * 7 + to * 3) % 5 / 20.0, 50.0 + (a + b) % 5 * 50});
      change(links.back());
    }
  }
  return judge_links(hosts, links);
}

bool touches(const Link& link, int rank) {
  return link.from == rank || link.to == rank;
}

Change limit(int rank, double gbit_per_s) {
  return [=](Link& link) {
    if (touches(link, rank)) link.gbit_per_s = gbit_per_s;
  };
}

/// Returns the lines that name something, without their mark.
std::string findings(const std::vector<Host>& hosts, const Change& change) {
  std::istringstream lines(links_text(hosts, judged(hosts, change)));
  std::string found;
  for (std::string line; std::getline(lines, line);) {
    if (line.starts_with("# SLOW (*): ")) found += line.substr(12, line.find(';') - 12) + "\n";
  }
  return found;
}

TEST(Links, EqualOnesNameNothing) {
  for (const int count : {2, 3, 4, 8, 16}) {
    const Verdict verdict = judged(single_ranks(count), [](Link&) {});
    EXPECT_TRUE(verdict.findings.empty()) << count;
    EXPECT_EQ(std::ranges::count(verdict.is_suspect, true), 0);
  }
}

TEST(Links, ASlowHostIsNamedWhereverItIs) {
  for (const int count : {3, 4, 5, 8, 16}) {
    for (int slow = 0; slow < count; ++slow) {
      for (const double rate : {0.45, 1e-4}) {
        const Verdict verdict = judged(single_ranks(count), limit(slow, rate));
        ASSERT_EQ(verdict.findings.size(), 1) << slow << " of " << count;
        EXPECT_EQ(verdict.findings[0].host, slow);
        EXPECT_FALSE(verdict.findings[0].peer);
        EXPECT_EQ(std::ranges::count(verdict.is_suspect, true), 2 * (count - 1));
      }
    }
  }
}

TEST(Links, HalfOfTheHostsMayBeSlow) {
  const auto two = [](Link& link) {
    limit(3, 0.1)(link);
    limit(0, 0.03)(link);
  };
  EXPECT_EQ(findings(single_ranks(4), two),
            "host 0 (node0, rank 0) sends and receives at 30.00 Mbit/s\n"
            "host 3 (node3, rank 3) sends and receives at 100.0 Mbit/s\n");
}

TEST(Links, ASlowDirectionIsNamed) {
  const auto out = [](Link& link) { link.gbit_per_s = link.from == 1 ? 0.1 : 1; };
  const auto in = [](Link& link) { link.gbit_per_s = link.to == 1 ? 0.1 : 1; };
  for (const int count : {3, 8}) {
    EXPECT_EQ(findings(single_ranks(count), out), "host 1 (node1, rank 1) sends at 100.0 Mbit/s\n");
    EXPECT_EQ(findings(single_ranks(count), in),
              "host 1 (node1, rank 1) receives at 100.0 Mbit/s\n");
  }
  EXPECT_EQ(
      findings(single_ranks(2), out),
      "the link from host 1 (node1, rank 1) to host 0 (node0, rank 0) carries 100.0 Mbit/s\n");
}

TEST(Links, ASlowPairBlamesNeitherHost) {
  const auto pair = [](Link& link) {
    if (touches(link, 0) && touches(link, 2)) link.gbit_per_s = 0.2;
  };
  for (const int count : {3, 4, 8}) {
    EXPECT_EQ(findings(single_ranks(count), pair),
              "the link between host 0 (node0, rank 0) and host 2 (node2, rank 2) carries 200.0 "
              "Mbit/s\n");
  }
}

TEST(Links, AHighLatencyIsNamedByItself) {
  const auto far = [](Link& link) { link.latency_us = touches(link, 2) ? 2500 : link.latency_us; };
  EXPECT_EQ(findings(single_ranks(4), far), "host 2 (node2, rank 2) has a latency of 2.50 ms\n");
}

TEST(Links, ASlowRankIsNamedWithItsHost) {
  const std::vector<Host> hosts = hosts_with({2, 3, 1, 2});
  EXPECT_EQ(findings(hosts, limit(3, 0.1)),
            "host 1 (node1, ranks 2-4) sends and receives at 100.0 Mbit/s at rank 3\n");
  EXPECT_EQ(findings(hosts, [](Link&) {}), "");
}

TEST(Links, SixteenHostsNeedFewRoundsAndNoHostIsTwiceInOne) {
  for (const int ranks : {1, 8}) {
    const std::vector<Host> hosts = hosts_with(std::vector<int>(16, ranks));
    const std::vector<Pair> pairs = pairs_of_all_hosts(hosts);
    const auto rounds = rounds_of(pairs, hosts_of_ranks(hosts), 8);
    EXPECT_LE(rounds.size(), 17 * ranks);
    std::set<std::pair<int, int>> measured;
    for (const auto& round : rounds) {
      std::set<int> busy;
      for (const std::size_t index : round) {
        busy.insert({pairs[index].first / ranks, pairs[index].second / ranks});
        measured.emplace(pairs[index].first, pairs[index].second);
      }
      EXPECT_EQ(busy.size(), 2 * round.size());
    }
    EXPECT_EQ(measured.size(), 120 * ranks);
  }
}

TEST(Links, TheRateOfAModelledLinkIsFoundSoon) {
  for (const double rate : {125e3, 4e6, 125e6, 50e9}) {
    for (const double burst : {0.0, 1e6}) {
      for (const double empty : {20e-6, 10e-3}) {
        if (rate * empty > kLargestProbeBytes) continue;  // No message fills such a link.
        double tokens = burst, spent = 0;
        const RoundTrip trip = [&](std::size_t size) {
          const double unpaid = std::min(tokens, static_cast<double>(size));
          tokens -= unpaid;
          const double seconds =
              empty + unpaid / 50e9 + (static_cast<double>(size) - unpaid) / rate;
          spent += seconds;
          return seconds;
        };
        SCOPED_TRACE(testing::Message() << rate << " " << burst << " " << empty);
        EXPECT_NEAR(best_rate(trip, empty), rate, 0.05 * rate);
        if (burst == 0) {
          EXPECT_LT(spent, 0.2 + 40 * empty);
        }
      }
    }
  }
}

TEST(SlowestRank, IsNotItsPartner) {
  for (const auto& counts : std::vector<std::vector<int>>{{1, 1, 1}, {2, 2}, {2, 2, 2, 2}}) {
    const std::vector<Pair> pairs = pairs_of_neighbours(hosts_with(counts));
    const int ranks = std::accumulate(counts.begin(), counts.end(), 0);
    for (int slow = -1; slow < ranks; ++slow) {
      std::vector<double> times;
      for (const auto [a, b] : pairs) times.push_back(a == slow || b == slow ? 9000 : 100 + 80 * a);
      const SlowestRank found = judge_ranks(ranks, pairs, times);
      EXPECT_EQ(found.stands_out ? found.rank : -1, slow);
    }
  }
}

TEST(Units, NoRateReadsAsZero) {
  EXPECT_EQ(rate_text(0.0298), "29.80 Mbit/s");
  EXPECT_EQ(rate_text(400), "400.0 Gbit/s");
  EXPECT_EQ(unit_for(0).number(0.0298), "0.0298");
  EXPECT_EQ(unit_for(0).number(3.2e-6), "3.2e-06");
}

}  // namespace
}  // namespace tersum::perf
