#include "src/monitor/report.hpp"

#include <unistd.h>

#include <array>
#include <limits>
#include <map>
#include <nlohmann/json.hpp>
#include <utility>

namespace tersum::monitor {
namespace {

using Json = nlohmann::ordered_json;

std::string text_of(const Json& json) {
  return json.dump(-1, ' ', false, Json::error_handler_t::replace);
}

Json call_facts(const std::optional<Activity::Call>& call, const char* time) {
  return call ? Json{{"name", call->name}, {time, call->seconds}} : Json();
}

/// Lower for slower links: by rate where that is known, then by round trip.
std::pair<double, double> quickness(double bytes_per_second, double round_trip_seconds) {
  return {bytes_per_second > 0 ? bytes_per_second : std::numeric_limits<double>::infinity(),
          -round_trip_seconds};
}

Json slowest_link(transport::Transport& transport, int rank, int size) {
  int slowest = -1;
  transport::LinkSpeed worst;
  for (int peer = 0; peer < size; ++peer) {
    const transport::LinkSpeed speed =
        peer == rank ? transport::LinkSpeed() : transport.speed(peer);
    if (quickness(speed.bytes_per_second, speed.round_trip_seconds) <
        quickness(worst.bytes_per_second, worst.round_trip_seconds)) {
      slowest = peer;
      worst = speed;
    }
  }
  if (slowest < 0) return {};
  return {{"from", rank},
          {"to", slowest},
          {"route", transport.route(slowest)},
          {"bytes_per_second", worst.bytes_per_second},
          {"round_trip_seconds", worst.round_trip_seconds}};
}

/// What the reports of all ranks say together.
class Summary {
 public:
  /// Throws if the report lacks something.
  void add(Json& report) {
    const int rank = report.at("rank");
    for (const Json& late : report.at("late")) late_[late.at("rank")] = late.at("reason");
    for (const Json& heard : report.at("heard")) {
      heard_[heard.at("rank")].emplace(heard.at("seconds_ago"), heard.at("call"));
    }
    report.erase("late");
    report.erase("heard");
    // Who comes last waits least.
    waits_.emplace(report.at("wait_seconds"), rank);
    if (const Json& link = report.at("slowest_link"); !link.is_null()) {
      links_.emplace(quickness(link.at("bytes_per_second"), link.at("round_trip_seconds")), link);
    }
    step_bytes_ += report.at("step_bytes").get<std::int64_t>();
    dense_bytes_ += report.at("dense_bytes").get<std::int64_t>();
  }

  /// The silent ranks, and those that calls have waited for in vain.
  Json stuck(const Json& ranks) const {
    Json found = Json::array();
    for (const Json& report : ranks) {
      const int rank = report.at("rank");
      Json last_call;
      std::string reason;
      if (report.at("state") == "silent") {
        reason = "does not answer: its process is stopped, or the network to it is down";
        if (heard_.contains(rank)) last_call = heard_.at(rank).begin()->second;
      } else if (late_.contains(rank) && report.contains("last_call")) {
        reason = late_.at(rank).substr(0, late_.at(rank).rfind("; it"));
        if (!report.at("last_call").is_null()) last_call = report.at("last_call").at("name");
      } else {
        continue;
      }
      found.push_back({{"rank", rank}, {"reason", reason}, {"last_call", last_call}});
    }
    return found;
  }

  Json slowest_rank() const {
    if (waits_.size() < 2) return {};
    const auto& [least, rank] = *waits_.begin();
    return {{"rank", rank}, {"seconds_behind", waits_.rbegin()->first - least}};
  }
  Json slowest_link() const { return links_.empty() ? Json() : links_.begin()->second; }
  Json bytes() const {
    return {{"sent", step_bytes_}, {"dense", dense_bytes_}, {"saved", dense_bytes_ - step_bytes_}};
  }

 private:
  std::map<int, std::string> late_;
  std::map<int, std::map<double, std::string>> heard_;  // calls, by their age
  std::multimap<double, int> waits_;
  std::multimap<std::pair<double, double>, Json> links_;
  std::int64_t step_bytes_ = 0, dense_bytes_ = 0;
};

}  // namespace

std::string rank_report(runtime::Engine& engine, int rank, const std::set<int>& silent) {
  const Activity now = engine.activity();
  const Counters& counters = engine.counters();
  std::array<char, 256> host{};
  (void)::gethostname(host.data(), host.size() - 1);
  Json late = Json::array(), heard = Json::array();
  for (const auto& [peer, reason] : now.late) late.push_back({{"rank", peer}, {"reason", reason}});
  for (const auto& [peer, last] : now.heard) {
    if (!silent.contains(peer)) continue;
    heard.push_back({{"rank", peer}, {"call", last.name}, {"seconds_ago", last.seconds}});
  }
  const auto size = static_cast<int>(engine.options().hosts.size());
  const char* const state = now.call ? "in a call" : "between calls";
  return text_of({{"rank", rank},
                  {"state", now.failure.is_ok() ? state : "failed"},
                  {"host", host.data()},
                  {"pid", ::getpid()},
                  {"step", counters.step.load()},
                  {"call", call_facts(now.call, "seconds")},
                  {"last_call", call_facts(now.last_call, "seconds_ago")},
                  {"waits_for", now.awaited},
                  {"wait_seconds", now.busy_seconds},
                  {"sent_bytes", counters.sent_bytes.load()},
                  {"step_bytes", counters.step_bytes.load()},
                  {"dense_bytes", counters.dense_bytes.load()},
                  {"slowest_link", slowest_link(engine.transport(), rank, size)},
                  {"failure", now.failure.is_ok() ? Json() : Json(now.failure.to_string())},
                  {"late", late},
                  {"heard", heard}});
}

std::string job_report(const std::string& job, const std::vector<std::string>& reports,
                       const std::set<int>& left) {
  Summary summary;
  Json ranks = Json::array();
  for (const std::string& text : reports) {
    const auto rank = static_cast<int>(ranks.size());
    try {
      Json report = Json::parse(text);
      report["rank"] = rank;
      (void)report.at("state").get<std::string>();
      if (!report.at("last_call").is_null()) (void)report.at("last_call").at("name");
      summary.add(report);
      ranks.push_back(std::move(report));
    } catch (const Json::exception&) {
      ranks.push_back({{"rank", rank}, {"state", left.contains(rank) ? "left" : "silent"}});
    }
  }
  return text_of({{"job", job},
                  {"size", reports.size()},
                  {"stuck", summary.stuck(ranks)},
                  {"slowest_rank", summary.slowest_rank()},
                  {"slowest_link", summary.slowest_link()},
                  {"bytes", summary.bytes()},
                  {"ranks", ranks}});
}

std::string valid_utf8(const std::string& text) {
  return Json::parse(text_of(Json(text))).get<std::string>();
}

}  // namespace tersum::monitor
