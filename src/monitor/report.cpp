#include "src/monitor/report.hpp"

#include <unistd.h>

#include <algorithm>
#include <boost/asio/ip/host_name.hpp>
#include <limits>
#include <map>
#include <nlohmann/json.hpp>
#include <utility>

#include "src/engine/stall_monitor.hpp"
#include "src/monitor/slowness.hpp"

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

Json json_of(const transport::LinkSpeed& speed) {
  return {{"bytes_per_second", speed.bytes_per_second},
          {"round_trip_seconds", speed.round_trip_seconds}};
}

Json json_of(const LateRank& late) {
  return {{"rank", late.rank}, {"seconds_behind", late.seconds_behind}, {"seconds", late.seconds}};
}

transport::LinkSpeed speed_in(const Json& link) {
  return {link.at("round_trip_seconds"), link.at("bytes_per_second")};
}

/// Returns the usual speed of this rank's links to other hosts.
transport::LinkSpeed usual_link(runtime::Engine& engine, int rank) {
  constexpr double kUnlimited = 1e12;  // an emulated link without a rate
  const std::vector<int>& hosts = engine.options().hosts;
  std::vector<transport::LinkSpeed> links;
  for (int peer = 0; peer < std::ssize(hosts); ++peer) {
    if (hosts[static_cast<std::size_t>(peer)] == hosts[static_cast<std::size_t>(rank)]) continue;
    transport::LinkSpeed& link = links.emplace_back(engine.transport().speed(peer));
    if (link.bytes_per_second == 0 && engine.transport().route(peer).ends_with("emulated"))
      link.bytes_per_second = kUnlimited;
  }
  return usual_speed(links);
}

/// Returns where the time of the job's recent steps has gone, or null if no front end reports it.
Json step_time() {
  const std::optional<StepSummary> recent = StepLog::of_process().summary(kRecentSteps);
  if (!recent) return {};
  const StepBreakdown& parts = recent->breakdown;
  return {{"steps", recent->steps},
          {"bottleneck", to_string(bottleneck_of(parts))},
          {"seconds", parts.seconds()},
          {"compute_seconds", parts.compute_seconds},
          {"exposed_communication_seconds", parts.exposed_seconds},
          {"straggler_seconds", parts.straggler_seconds},
          {"slowest_rank", parts.slowest_rank < 0 ? Json() : Json(parts.slowest_rank)},
          {"micro_batches", recent->traffic.micro_batches},
          {"sent_micro_batches", recent->traffic.sent_micro_batches}};
}

/// Returns the rank that a result of step_time() names as the bottleneck, if there is one.
std::optional<LateRank> straggler_in(const Json& step) {
  if (step.is_null() || step.at("slowest_rank").is_null() ||
      step.at("bottleneck").get<std::string>() != to_string(Bottleneck::Straggler))
    return std::nullopt;
  const double steps = step.at("steps");
  return LateRank{step.at("slowest_rank"), steps * step.at("straggler_seconds").get<double>(),
                  steps * step.at("seconds").get<double>()};
}

/// What the reports of all ranks say together.
class Summary {
 public:
  explicit Summary(Periods periods) {
    for (std::size_t i = 1; i < periods.size(); ++i)
      recent_.periods.push_back(std::chrono::duration<double>(periods[i - 1] - periods[i]).count());
  }

  /// Throws if the report lacks something.
  void add(Json& report) {
    const int rank = report.at("rank");
    for (const Json& late : report.at("late")) late_[late.at("rank")] = late.at("reason");
    for (const Json& heard : report.at("heard")) {
      heard_[heard.at("rank")].emplace(heard.at("seconds_ago"), heard.at("call"));
    }
    recent_.waits[rank] = report.at("recent_waits").get<std::vector<double>>();
    usual_links_.push_back(speed_in(report.at("usual_link")));
    if (rank == 0) {
      step_time_ = report.value("step_time", Json());
      straggler_ = straggler_in(step_time_);
    }
    for (const char* name : {"late", "heard", "recent_waits", "usual_link", "step_time"})
      report.erase(name);
    if (const Json& call = report.at("call"); !call.is_null())
      longest_call_ = std::max(longest_call_, call.at("seconds").get<double>());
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

  /// Returns the fields that say who is slow now.
  Json slowness() const {
    Json link = links_.empty() ? Json() : links_.begin()->second;
    const transport::LinkSpeed usual = usual_speed(usual_links_);
    const bool is_usual_known = usual.bytes_per_second > 0 || usual.round_trip_seconds > 0;
    const std::optional<Slowness> found =
        judge(recent_, !link.is_null() && is_usual_known && stands_out(speed_in(link), usual));
    const bool has_slow_link = found && found->has_slow_link;
    if (!link.is_null()) link["is_slow"] = has_slow_link;

    Json slow_now, recent, rank;
    if (found) {
      slow_now = "nobody";
      recent = {{"seconds", found->seconds}, {"least_wait_seconds", found->least_wait_seconds}};
      double late_share = 0;
      if (const std::optional<LateRank>& late = found->late_rank) {
        slow_now = "rank";
        rank = json_of(*late);
        late_share = late->seconds_behind / late->seconds;
      }
      if (has_slow_link && found->least_wait_seconds > late_share * found->seconds)
        slow_now = "link";
    }
    // The ranks may wait for a straggler in a collective of their framework, and not in Tersum.
    if (rank.is_null() && straggler_) {
      slow_now = "rank";
      rank = json_of(*straggler_);
    }
    // No step ends while calls wait in vain, so the last steps do not show that rank.
    if (!late_.empty() && (rank.is_null() || !late_.contains(rank.at("rank").get<int>()))) {
      slow_now = "rank";
      rank = json_of(LateRank{late_.begin()->first, longest_call_, longest_call_});
    }
    return {
        {"slow_now", slow_now}, {"recent", recent}, {"slowest_rank", rank}, {"slowest_link", link}};
  }
  const Json& step_time() const { return step_time_; }
  Json bytes() const {
    return {{"sent", step_bytes_}, {"dense", dense_bytes_}, {"saved", dense_bytes_ - step_bytes_}};
  }

 private:
  std::map<int, std::string> late_;
  std::map<int, std::map<double, std::string>> heard_;  // calls, by their age
  RecentWaits recent_;
  Json step_time_;
  std::optional<LateRank> straggler_;
  double longest_call_ = 0;
  std::vector<transport::LinkSpeed> usual_links_;
  std::multimap<std::pair<double, double>, Json> links_;
  std::int64_t step_bytes_ = 0, dense_bytes_ = 0;
};

}  // namespace

std::string rank_report(runtime::Engine& engine, int rank, Periods periods,
                        const std::set<int>& silent) {
  const Activity now = engine.activity();
  const Counters& counters = engine.counters();
  Json late = Json::array(), heard = Json::array();
  for (const auto& [peer, reason] : now.late) late.push_back({{"rank", peer}, {"reason", reason}});
  for (const auto& [peer, last] : now.heard) {
    if (!silent.contains(peer)) continue;
    heard.push_back({{"rank", peer}, {"call", last.name}, {"seconds_ago", last.seconds}});
  }
  const auto size = static_cast<int>(engine.options().hosts.size());
  const char* const state = now.call ? "in a call" : "between calls";
  return text_of(
      {{"rank", rank},
       {"state", now.failure.is_ok() ? state : "failed"},
       {"host", boost::asio::ip::host_name()},
       {"pid", ::getpid()},
       {"step", counters.steps()},
       {"call", call_facts(now.call, "seconds")},
       {"last_call", call_facts(now.last_call, "seconds_ago")},
       {"waits_for", now.awaited},
       {"wait_seconds", now.busy_seconds},
       {"sent_bytes", counters.sent_bytes.load()},
       {"step_bytes", counters.step_bytes.load()},
       {"dense_bytes", counters.dense_bytes.load()},
       {"slowest_link", slowest_link(engine.transport(), rank, size)},
       {"failure", now.failure.is_ok() ? Json() : Json(now.failure.to_string())},
       {"recent_waits", engine.stalls().waits().seconds_in(periods, runtime::Clock::now())},
       {"step_time", rank == 0 ? step_time() : Json()},
       {"usual_link", json_of(usual_link(engine, rank))},
       {"late", late},
       {"heard", heard}});
}

std::string job_report(const std::string& job, const std::vector<std::string>& reports,
                       Periods periods, const std::set<int>& left) {
  Summary summary(periods);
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
  Json all = {{"job", job}, {"size", reports.size()}, {"stuck", summary.stuck(ranks)}};
  all.update(summary.slowness());
  all["step_time"] = summary.step_time();
  all["bytes"] = summary.bytes();
  all["ranks"] = std::move(ranks);
  return text_of(all);
}

std::string valid_utf8(const std::string& text) {
  return Json::parse(text_of(Json(text))).get<std::string>();
}

}  // namespace tersum::monitor
