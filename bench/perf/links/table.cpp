#include "perf/links/table.hpp"

#include <algorithm>
#include <array>
#include <cstdio>
#include <functional>
#include <sstream>

#include "json_file.hpp"
#include "perf/environment.hpp"
#include "perf/links/measure.hpp"
#include "perf/report.hpp"
#include "perf/units.hpp"
#include "src/tools/print.hpp"
#include "tersum/version.hpp"

namespace tersum::perf {
namespace {

using nlohmann::ordered_json;

/// Returns a text such as "rank 3", "ranks 0-7" or "ranks 1 5".
std::string ranks_text(const std::vector<int>& ranks) {
  if (ranks.size() == 1) return "rank " + std::to_string(ranks.front());
  if (ranks.back() - ranks.front() + 1 == std::ssize(ranks)) {
    return "ranks " + std::to_string(ranks.front()) + "-" + std::to_string(ranks.back());
  }
  std::string text = "ranks";
  for (const int rank : ranks) text += " " + std::to_string(rank);
  return text;
}

std::string host_text(const std::vector<Host>& hosts, std::size_t index) {
  const Host& host = hosts[index];
  return "host " + std::to_string(index) + " (" + host.name + ", " + ranks_text(host.ranks) + ")";
}

std::string matrix_text(const std::vector<Host>& hosts, const Matrix& matrix,
                        const std::function<std::string(double)>& number) {
  std::string text = "# host";
  for (std::size_t to = 0; to < hosts.size(); ++to) text += fmt::format("{:8} ", to);
  text += '\n';
  for (std::size_t from = 0; from < hosts.size(); ++from) {
    text += fmt::format("{:6}", from);
    for (std::size_t to = 0; to < hosts.size(); ++to) {
      const Cell& cell = matrix[from][to];
      text +=
          fmt::format("{:>8}{}", from == to ? "-" : number(cell.value), cell.is_slow ? '*' : ' ');
    }
    text += fmt::format("  {}, {}\n", hosts[from].name, ranks_text(hosts[from].ranks));
  }
  return text;
}

std::string finding_text(const std::vector<Host>& hosts, const Finding& finding) {
  const bool is_latency = finding.quantity == Quantity::Latency;
  const auto amount = is_latency ? time_text : rate_text;
  std::string subject = host_text(hosts, finding.host), verb;
  if (finding.peer) {
    const bool both = finding.direction == Direction::Both;
    subject = (both ? "the link between " : "the link from ") + subject +
              (both ? " and " : " to ") + host_text(hosts, *finding.peer);
    verb = " carries ";
  } else {
    constexpr std::array kVerbs = {" sends at ", " receives at ", " sends and receives at "};
    verb = kVerbs[static_cast<std::size_t>(finding.direction)];
  }
  std::string text = subject + (is_latency ? " has a latency of " : verb) + amount(finding.value);
  if (!finding.ranks.empty() && finding.ranks != hosts[finding.host].ranks) {
    text += " at " + ranks_text(finding.ranks);
  }
  return text + "; the median is " + amount(finding.median);
}

ordered_json matrix_json(const Matrix& matrix) {
  ordered_json rows = ordered_json::array();
  for (std::size_t from = 0; from < matrix.size(); ++from) {
    ordered_json& row = rows.emplace_back();
    for (std::size_t to = 0; to < matrix.size(); ++to) {
      row.push_back(from == to ? ordered_json() : ordered_json(matrix[from][to].value));
    }
  }
  return rows;
}

ordered_json links_json(const Environment& environment, const Verdict& verdict) {
  ordered_json json = {{"tool", "tersum-perf links"}, {"version", version()}};
  json.update(environment.json());
  for (const Host& host : environment.members) {
    json["matrix_hosts"].push_back({{"name", host.name}, {"ranks", host.ranks}});
  }
  json["bandwidth_gbit_per_s"] = matrix_json(verdict.bandwidth);
  json["latency_us"] = matrix_json(verdict.latency);
  json["slow"] = ordered_json::array();
  for (const Finding& finding : verdict.findings) {
    constexpr std::array kDirections = {"out", "in", "both"};
    json["slow"].push_back(
        {{"quantity",
          finding.quantity == Quantity::Latency ? "latency_us" : "bandwidth_gbit_per_s"},
         {"host", finding.host},
         {"peer", finding.peer ? ordered_json(*finding.peer) : ordered_json()},
         {"direction", kDirections[static_cast<std::size_t>(finding.direction)]},
         {"ranks", finding.ranks},
         {"value", finding.value},
         {"median", finding.median}});
  }
  return json;
}

}  // namespace

std::string links_text(const std::vector<Host>& hosts, const Verdict& verdict) {
  double least = verdict.bandwidth[0][1].value;
  for (const std::vector<Cell>& row : verdict.bandwidth) {
    for (const Cell& cell : row) least = cell.value > 0 ? std::min(least, cell.value) : least;
  }
  const RateUnit unit = unit_for(least);
  std::ostringstream text;
  text << "#\n# bandwidth (" << unit.name << ") from the host of a row to that of a column\n"
       << matrix_text(hosts, verdict.bandwidth, [&](double rate) { return unit.number(rate); })
       << "#\n# latency (us): half of a round trip\n"
       << matrix_text(hosts, verdict.latency, number_text) << "#\n";
  for (const Finding& finding : verdict.findings) {
    text << "# SLOW (*): " << finding_text(hosts, finding) << '\n';
  }
  if (hosts.size() == 2) {
    text << "# Only the two directions are compared; it takes a third host to tell which is slow\n";
  } else if (verdict.findings.empty()) {
    text << "# No host or link is far from the median\n";
  }
  return text.str();
}

void run_links(Communicator& communicator, const Options& options) {
  const Environment environment = gather_environment(communicator, options);
  const std::vector<Host>& hosts = environment.members;
  if (hosts.size() == 1) {
    throw UsageError(
        "links measures between hosts, and this job has one: start it on several with a launcher, "
        "or emulate them with TERSUM_EMULATE=1gbit");
  }
  const bool prints = communicator.rank() == 0;
  if (prints) {
    check_writable("--json", options.json);
    tools::print("# tersum-perf links: {} hosts, {} ranks, tersum {}, UCX {}\n{}", hosts.size(),
                 environment.ranks, version(), environment.ucx, environment.lines(options));
    std::fflush(stdout);
  }
  const Verdict verdict = judge_links(hosts, measure_links(communicator, hosts));
  if (!prints) return;
  std::fputs(links_text(hosts, verdict).c_str(), stdout);
  if (!options.json.empty()) write_json(options.json, links_json(environment, verdict));
}

}  // namespace tersum::perf
