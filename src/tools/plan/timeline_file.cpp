// From what TERSUM_TRACE has recorded to a training step.
#include <algorithm>
#include <cmath>
#include <istream>
#include <map>
#include <nlohmann/json.hpp>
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

/// What one rank did, each list in the order of time.
struct Timeline {
  std::vector<Event> made, granted, waits, slices, collectives;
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

void add_event(const json& event, const std::string& path, std::map<int, Timeline>& timelines) {
  if (event.at("ph") != "X") return;
  const json& arguments = event.at("args");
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
  std::vector<Event> waits = timeline.waits;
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

}  // namespace

std::vector<TracedGradient> parse_timeline(std::streambuf& bytes, const std::string& path,
                                           SlowestRank* slowest) {
  std::map<int, std::vector<ComputedStep>> by_rank;
  std::vector<std::pair<double, int>> own_us;  // the median of each rank
  for (const auto& [rank, timeline] : events_of(bytes, path)) {
    std::vector<ComputedStep> steps = computed_steps(timeline);
    if (steps.empty()) continue;
    std::vector<double> times;
    for (const ComputedStep& step : steps) times.push_back(step.own_us);
    own_us.emplace_back(median(std::move(times)), rank);
    by_rank[rank] = std::move(steps);
  }
  if (by_rank.empty())
    throw Error(Code::InvalidArgument,
                path + " holds no whole step: record three steps or more of a gradient exchange");
  std::ranges::sort(own_us);
  const auto [longest_us, slowest_rank] = own_us.back();
  if (slowest != nullptr)
    *slowest = {slowest_rank, longest_us / 1e3, own_us[(own_us.size() - 1) / 2].first / 1e3};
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
