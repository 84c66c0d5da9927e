// From what TERSUM_TRACE has recorded to a training step.
#include <algorithm>
#include <cmath>
#include <istream>
#include <map>
#include <nlohmann/json.hpp>
#include <optional>
#include <ranges>
#include <set>

#include "src/tools/input/text_file.hpp"
#include "src/tools/plan/trace_file.hpp"
#include "tersum/error.hpp"

namespace tersum::tools {
namespace {

using nlohmann::json;

constexpr int kMostEventTokens = 10'000;

struct Event {
  double begin_us = 0, end_us = 0;
  std::string key;
  double bytes = 0;
};

/// An event "step". Its optional members are derived from other events if they are missing.
struct OptimizerStep {
  double begin_us = 0, end_us = 0, number = 0, input_ms = 0, loader_ms = 0;
  std::optional<double> waited_ms, sent_micro_batches;
  StepTraffic traffic;
};

/// What one rank did, each list in the order of time.
struct Timeline {
  std::vector<Event> made, granted, waits, slices, collectives;
  std::vector<Event> exposed;  ///< the waits of the compute stream, also those for weights
  std::vector<OptimizerStep> steps;
  JobSettings settings;  ///< of the last step that has any
};

struct Step {
  std::vector<Event> made;
  double end_us = 0;  ///< when the next step makes its first gradient
  double begin_us() const { return made.front().begin_us; }
};

/// The time that some events cover together.
class Covered {
 public:
  explicit Covered(std::vector<Event> events) {
    std::ranges::sort(events, {}, &Event::begin_us);
    for (const Event& event : events) {
      if (event.end_us <= event.begin_us) continue;
      if (spans_.empty() || event.begin_us > spans_.back().end_us)
        spans_.push_back({event.begin_us, event.end_us, until_us(event.begin_us)});
      spans_.back().end_us = std::max(spans_.back().end_us, event.end_us);
    }
  }

  double between_us(double begin_us, double end_us) const {
    return until_us(end_us) - until_us(begin_us);
  }
  /// Returns the last moment up to `time_us` that is covered, or minus infinity.
  double last_us(double time_us) const {
    const Span* span = last_begun(time_us);
    return span != nullptr ? std::min(span->end_us, time_us) : -HUGE_VAL;
  }

 private:
  struct Span {
    double begin_us, end_us, covered_before_us;
  };

  const Span* last_begun(double time_us) const {
    const auto next = std::ranges::lower_bound(spans_, time_us, {}, &Span::begin_us);
    return next == spans_.begin() ? nullptr : &*(next - 1);
  }
  double until_us(double time_us) const {
    const Span* span = last_begun(time_us);
    if (span == nullptr) return 0;
    return span->covered_before_us + std::min(span->end_us, time_us) - span->begin_us;
  }

  std::vector<Span> spans_;
};

/// A step of one rank, without the times in which it waited for gradients.
struct ComputedStep {
  std::vector<Event> made;  ///< Their times count from the first one.
  double forward_us = 0;
  /// Its whole time outside of Tersum. A rank may wait for a slow one in any collective.
  double own_us = 0;
};

JobSettings settings_of(const json& job) {
  constexpr double kMaxHosts = 1e6;
  const auto text = [&](const char* name) {
    return job.contains(name) && job[name].is_string() ? job[name].get<std::string>() : "";
  };
  const auto number = [&](const char* name, double max) {
    return job.contains(name) && job[name].is_number()
               ? std::clamp(job[name].get<double>(), 0.0, max)
               : 0;
  };
  const double bits = number("gradient_bits", 128);
  return {text("entry"),       text("framework"),    text("compressor"),
          text("weights"),     text("accumulation"), static_cast<int>(number("hosts", kMaxHosts)),
          bits >= 1 ? bits : 0};
}

void add_step(const Event& span, const json& arguments, const std::string& path,
              Timeline& timeline) {
  const auto number = [&](const char* name) -> std::optional<double> {
    if (!arguments.contains(name) || arguments[name].is_null()) return std::nullopt;
    const double value = arguments[name];
    if (value < 0 || value > 1e15)
      throw Error(Code::InvalidArgument, path + " has a step with an impossible " + name);
    return value;
  };
  OptimizerStep step{span.begin_us,
                     std::max(span.begin_us, span.end_us),
                     number("step").value_or(static_cast<double>(timeline.steps.size() + 1)),
                     number("input_ms").value_or(0),
                     number("loader_ms").value_or(0),
                     number("waited_ms"),
                     number("sent_micro_batches"),
                     {}};
  for_each_field(step.traffic,
                 [&](const char* name, double& value) { value = number(name).value_or(0); });
  timeline.steps.push_back(step);
  if (arguments.contains("job")) timeline.settings = settings_of(arguments["job"]);
}

void add_event(const json& event, const std::string& path, std::map<int, Timeline>& timelines) {
  if (event.at("ph") != "X") return;
  static const json no_arguments = json::object();
  const json& arguments = event.contains("args") ? event["args"] : no_arguments;
  const double rank = event.at("pid"), begin = event.at("ts"), duration = event.at("dur");
  const Event read{begin, begin + duration, arguments.value("key", ""),
                   arguments.value("bytes", 0.0)};
  if (std::max(std::abs(begin), std::abs(duration)) * 1e3 > kLongestStepNs || read.bytes < 0 ||
      read.bytes > 1e15 || std::abs(rank) > 1e9)
    throw Error(Code::InvalidArgument, path + " has an event with an impossible time or size");
  Timeline& timeline = timelines[static_cast<int>(rank)];
  if (event.at("cat") == "slice" &&
      (event.at("name") == "Granted" || event.at("name") == "waiting for a grant")) {
    timeline.granted.push_back(read);
    timeline.granted.back().key += " #" + json(arguments.value("slice", 0.0)).dump();
  }
  if (event.at("cat") == "gradient") timeline.made.push_back(read);
  if (event.at("cat") == "slice") timeline.slices.push_back({read.begin_us, read.end_us, {}});
  if (event.at("cat") == "collective") timeline.collectives.push_back(read);
  if (event.at("cat") == "program" && event.at("name") == "wait")
    timeline.waits.push_back(read);
  if (event.at("cat") == "wait") timeline.exposed.push_back(read);
  if (event.at("cat") == "step") add_step(read, arguments, path, timeline);
}

/// Returns the events by rank. It keeps the JSON of one event at a time, because that of a whole
/// file would take many times the file's size.
std::map<int, Timeline> events_of(std::streambuf& bytes, const std::string& path) {
  using Token = json::parse_event_t;
  const auto refuse = [&](const std::string& why) {
    throw Error(Code::InvalidArgument, path + " is no timeline of TERSUM_TRACE: " + excerpt(why));
  };
  std::map<int, Timeline> timelines;
  bool is_in_events = false;
  int tokens = 0;  // of this event
  const auto keeps = [&](int depth, Token token, const json& value) {
    if (depth == 0 && token == Token::array_start) refuse("it is a list");
    if (depth > kMostEventTokens) refuse("it is nested too deeply");
    if (depth == 1 && token == Token::key) return is_in_events = value == "traceEvents";
    if (!is_in_events || depth < 2) return true;
    if (++tokens > kMostEventTokens) refuse("an event has too many fields");
    if (depth > 2 || token == Token::object_start) return true;
    add_event(value, path, timelines);
    tokens = 0;
    return false;
  };
  try {
    std::istream stream(&bytes);
    if (!json::parse(stream, keeps)["traceEvents"].is_array()) refuse("it has no traceEvents");
  } catch (const json::exception& error) {
    refuse(error.what());
  }
  for (auto& [rank, timeline] : timelines) {
    // Early releases recorded slices only. Each stands for a gradient that is made when it begins.
    if (timeline.made.empty()) timeline.made = std::move(timeline.granted);
    std::ranges::stable_sort(timeline.made, {}, &Event::begin_us);
  }
  return timelines;
}

/// Whole steps: a gradient that comes again begins the next one. The first step is left out if there
/// are others, because programs warm up in it, and those that lack gradients.
std::vector<Step> steps_of(const std::vector<Event>& made) {
  std::vector<Step> steps;
  std::set<std::string> seen;
  std::size_t most = 0;
  for (const Event& event : made) {
    if (steps.empty() || !seen.insert(event.key).second) {
      if (!steps.empty()) steps.back().end_us = event.begin_us;
      steps.emplace_back();
      seen = {event.key};
    }
    steps.back().made.push_back(event);
    most = std::max(most, steps.back().made.size());
  }
  if (!steps.empty()) steps.pop_back();  // its forward pass is missing
  if (steps.size() > 1) steps.erase(steps.begin());
  std::erase_if(steps, [&](const Step& step) { return step.made.size() < most; });
  return steps;
}

std::vector<ComputedStep> computed_steps(const Timeline& timeline) {
  const std::vector<Step> steps = steps_of(timeline.made);
  std::vector<Event> waits = timeline.exposed.empty() ? timeline.waits : timeline.exposed;
  if (waits.empty()) {
    // On a GPU the program does not wait itself. The forward pass begins when the last slice has ended.
    const Covered slices(timeline.slices);
    for (const Step& step : steps)
      waits.push_back({step.made.back().begin_us, slices.last_us(step.end_us), {}});
  }
  const Covered waited(waits);
  waits.insert(waits.end(), timeline.collectives.begin(), timeline.collectives.end());
  const Covered in_calls(std::move(waits));

  std::vector<ComputedStep> computed;
  for (const Step& step : steps) {
    const auto outside = [](const Covered& covered, double begin_us, double end_us) {
      return std::max(0.0, end_us - begin_us - covered.between_us(begin_us, end_us));
    };
    computed.push_back({step.made, outside(waited, step.made.back().begin_us, step.end_us),
                        outside(in_calls, step.begin_us(), step.end_us)});
    for (Event& event : computed.back().made)
      event.begin_us = outside(waited, step.begin_us(), event.begin_us);
  }
  return computed;
}

std::set<std::string> keys_of(const ComputedStep& step) {
  std::set<std::string> keys;
  for (const Event& event : step.made) keys.insert(event.key);
  return keys;
}

/// Replaces each of the `steps` by that of the `other` rank if that has taken longer, because a step
/// ends with its slowest rank. Both count from the end, since a rank keeps only its latest events.
void take_longer(std::vector<ComputedStep>& steps, const std::vector<ComputedStep>& other) {
  if (keys_of(steps.back()) != keys_of(other.back())) return;  // another stage of a pipeline
  auto theirs = other.rbegin();
  for (auto ours = steps.rbegin(); ours != steps.rend() && theirs != other.rend(); ++ours, ++theirs)
    if (theirs->own_us > ours->own_us) *ours = *theirs;
}

double median(std::vector<double> values) {
  std::ranges::sort(values);
  return values[values.size() / 2];
}

std::chrono::nanoseconds from_us(double us) {
  return std::chrono::nanoseconds(static_cast<std::chrono::nanoseconds::rep>(us * 1e3));
}

/// Counts the backward passes that have sent gradients in a step.
double sent_passes(const Timeline& timeline, const OptimizerStep& step) {
  const auto first = std::ranges::lower_bound(timeline.made, step.begin_us, {}, &Event::begin_us);
  const auto last = std::ranges::lower_bound(timeline.made, step.end_us, {}, &Event::begin_us);
  return first == last
             ? 0
             : static_cast<double>(std::ranges::count(first, last, first->key, &Event::key));
}

/// Returns each rank's figures, by the number of the step.
std::map<double, std::vector<RankStep>> steps_by_number(const std::map<int, Timeline>& timelines) {
  std::map<double, std::vector<RankStep>> by_number;
  for (const auto& [rank, timeline] : timelines) {
    const Covered waits(timeline.exposed.empty() ? timeline.waits : timeline.exposed);
    for (const OptimizerStep& step : timeline.steps) {
      const double ms = (step.end_us - step.begin_us) / 1e3;
      const double waited_ms =
          step.waited_ms.value_or(waits.between_us(step.begin_us, step.end_us) / 1e3);
      RankStep figures{{rank, ms / 1e3, std::min(ms, waited_ms) / 1e3,
                        std::min(ms, step.input_ms) / 1e3, std::min(ms, step.loader_ms) / 1e3},
                       step.traffic};
      StepTraffic& traffic = figures.traffic;
      if (!step.sent_micro_batches) traffic.sent_micro_batches = sent_passes(timeline, step);
      traffic.micro_batches = std::max(traffic.micro_batches, traffic.sent_micro_batches);
      std::vector<RankStep>& ranks = by_number[step.number];
      if (ranks.empty() || ranks.back().times.rank != rank) ranks.push_back(figures);
    }
  }
  return by_number;
}

/// Averages the optimizer steps that all ranks have recorded, as the job's own summary does.
std::optional<RecordedJob> job_of(const std::map<int, Timeline>& timelines) {
  auto steps = steps_by_number(timelines);
  if (steps.empty()) return std::nullopt;
  std::size_t ranks = 0;
  for (const auto& step : steps | std::views::values) ranks = std::max(ranks, step.size());
  std::erase_if(steps, [&](const auto& step) { return step.second.size() < ranks; });
  while (steps.size() > 1 && steps.begin()->first <= StepLog::kWarmUpSteps)
    steps.erase(steps.begin());

  RecordedJob job;
  job.steps = steps.size();
  job.ranks = std::max(static_cast<int>(timelines.size()), timelines.rbegin()->first + 1);
  for (const Timeline& timeline : timelines | std::views::values)
    if (job.settings.entry.empty() && !timeline.steps.empty()) job.settings = timeline.settings;
  job.ranks = std::max(job.ranks, job.settings.hosts);  // The file may hold only one rank.
  const double share = 1 / static_cast<double>(job.steps * ranks);
  std::vector<StepBreakdown> breakdowns;
  for (const std::vector<RankStep>& step : steps | std::views::values) {
    std::vector<StepTimes> times;
    for (const RankStep& rank : step) {
      times.push_back(rank.times);
      std::map<std::string_view, double> values;
      for_each_field(rank.traffic, [&](const char* name, double value) { values[name] = value; });
      for_each_field(job.traffic,
                     [&](const char* name, double& sum) { sum += share * values[name]; });
    }
    breakdowns.push_back(breakdown_of(times));
  }
  job.breakdown = mean_of(breakdowns);
  const StepTraffic& sent = job.traffic;
  if (job.settings.weights.empty() && sent.weight_bytes > 0 &&
      sent.weight_bytes >= sent.dense_weight_bytes)
    job.settings.weights = "none";
  return job;
}

}  // namespace

std::vector<TracedGradient> parse_timeline(std::streambuf& bytes, const std::string& path,
                                           TraceFacts* facts) {
  const std::map<int, Timeline> timelines = events_of(bytes, path);
  const std::optional<RecordedJob> job = job_of(timelines);
  if (facts != nullptr) facts->job = job;
  std::map<int, std::vector<ComputedStep>> by_rank;
  std::vector<std::pair<double, int>> own_us;  // the median of each rank
  for (const auto& [rank, timeline] : timelines) {
    std::vector<ComputedStep> steps = computed_steps(timeline);
    if (steps.empty()) continue;
    std::vector<double> times;
    for (const ComputedStep& step : steps) times.push_back(step.own_us);
    own_us.emplace_back(median(std::move(times)), rank);
    by_rank[rank] = std::move(steps);
  }
  if (by_rank.empty() && job) {  // The steps give the bytes, but not when they are ready.
    const double bytes_per_pass =
        std::max(0.0, job->traffic.dense_bytes - job->traffic.dense_weight_bytes) /
        std::max(1.0, job->traffic.sent_micro_batches);
    return {{"gradients",
             std::max<std::size_t>(1, static_cast<std::size_t>(bytes_per_pass / sizeof(float)))}};
  }
  if (by_rank.empty())
    throw Error(Code::InvalidArgument,
                path + " holds no whole step: record three steps or more of a gradient exchange");
  std::ranges::sort(own_us);
  const auto [longest_us, slowest_rank] = own_us.back();
  if (facts != nullptr)
    facts->slowest = {slowest_rank, longest_us / 1e3, own_us[(own_us.size() - 1) / 2].first / 1e3};
  std::vector<ComputedStep> steps = by_rank[slowest_rank];
  for (const auto& [rank, other] : by_rank) take_longer(steps, other);

  std::map<std::string, std::vector<double>> made_us;
  std::vector<double> forwards_us;
  for (const ComputedStep& step : steps) {
    for (const Event& event : step.made) made_us[event.key].push_back(event.begin_us);
    forwards_us.push_back(step.forward_us);
  }
  std::vector<planner::MadeGradient> made;
  for (const Event& gradient : steps.back().made)
    made.push_back({gradient.key, static_cast<std::size_t>(gradient.bytes / sizeof(float)),
                    from_us(median(made_us[gradient.key]))});
  return planner::training_step(std::move(made), from_us(median(forwards_us)));
}

}  // namespace tersum::tools
