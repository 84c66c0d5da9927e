// The C interface to the measurements of optimizer steps.
#include <algorithm>
#include <array>
#include <cmath>
#include <nlohmann/json.hpp>
#include <span>

#include "src/api/c_api.hpp"
#include "src/base/step_log.hpp"
#include "src/base/trace.hpp"

namespace tersum::c_api {
namespace {

constexpr std::array kPhaseNames = {
    "input", "forward", "backward", "optimizer", "input and forward", "wait", "data loader"};

void require_interval(double begin, double end) {
  constexpr double kMaxSeconds = 1e9;
  if (!(begin >= 0 && begin <= end && end < kMaxSeconds))
    throw Error(Code::InvalidArgument, "a step or span must have finite times, and begin first");
}

StepTimes times_of(const tersum_step_record_t& step, std::span<const tersum_span_t> spans) {
  StepTimes times{step.rank, step.end - step.begin};
  for (const tersum_span_t& span : spans) {
    if (span.phase == TERSUM_PHASE_WAIT) times.waited_seconds += span.end - span.begin;
    if (span.phase == TERSUM_PHASE_LOADER) times.loader_seconds += span.end - span.begin;
    if (span.phase != TERSUM_PHASE_INPUT) continue;
    times.input_seconds += span.end - span.begin;
    for (const tersum_span_t& wait : spans) {
      const double overlap = std::min(span.end, wait.end) - std::max(span.begin, wait.begin);
      if (wait.phase == TERSUM_PHASE_WAIT && overlap > 0) times.input_seconds -= overlap;
    }
  }
  times.waited_seconds = std::min(times.waited_seconds, times.seconds);
  return times;
}

Trace::Clock::time_point time_at(double seconds) {
  return Trace::Clock::time_point(
      std::chrono::duration_cast<Trace::Clock::duration>(std::chrono::duration<double>(seconds)));
}

void trace_step(Trace& trace, std::uint64_t number, const tersum_step_record_t& step,
                std::span<const tersum_span_t> spans, const RankStep& figures) {
  nlohmann::json details = {{"step", number},
                            {"waited_ms", 1e3 * figures.times.waited_seconds},
                            {"input_ms", 1e3 * figures.times.input_seconds},
                            {"loader_ms", 1e3 * figures.times.loader_seconds}};
  for_each_field(figures.traffic,
                 [&](const char* name, double value) { details[name] = std::llround(value); });
  if (step.job != nullptr)
    if (auto job = nlohmann::json::parse(step.job, nullptr, false); job.is_object())
      details["job"] = std::move(job);
  TraceArguments arguments;
  arguments.details = details.dump();
  trace.span("steps", "step", "step", time_at(step.begin), time_at(step.end), arguments);
  for (const tersum_span_t& span : spans) {
    const bool is_wait = span.phase == TERSUM_PHASE_WAIT;
    trace.span(is_wait ? "exposed" : "compute",
               kPhaseNames.at(static_cast<std::size_t>(span.phase)), is_wait ? "wait" : "compute",
               time_at(span.begin), time_at(span.end));
  }
}

}  // namespace
}  // namespace tersum::c_api

extern "C" {

int tersum_step_count(void) {
  return tersum::c_api::guarded([] { tersum::StepLog::of_process().count_step(); });
}

int tersum_step_report(const tersum_step_record_t* step) {
  using namespace tersum;
  using namespace tersum::c_api;
  return guarded([&] {
    const tersum_step_record_t& given = sized(required(step, "step"), "step");
    if (given.span_count > 0) required(given.spans, "step.spans");
    const std::span spans(given.spans, given.span_count);
    require_interval(given.begin, given.end);
    for (const tersum_span_t& span : spans) {
      require_interval(span.begin, span.end);
      if (span.phase < 0 || span.phase >= std::ssize(kPhaseNames))
        throw Error(Code::InvalidArgument, "a span's phase must be one of TERSUM_PHASE_*");
    }
    const tersum_step_traffic_t& sent = given.traffic;
    const RankStep figures{times_of(given, spans),
                           {sent.micro_batches, sent.sent_micro_batches, sent.sent_bytes,
                            sent.dense_bytes, sent.weight_bytes, sent.dense_weight_bytes}};
    const std::uint64_t number = StepLog::of_process().add_own(figures);
    if (Trace* const trace = Trace::of_compute()) trace_step(*trace, number, given, spans, figures);
  });
}

int tersum_step_summarise(size_t steps, tersum_step_summary_t* summary) {
  using namespace tersum;
  using namespace tersum::c_api;
  return guarded([&] {
    tersum_step_summary_t& result = sized(required(summary, "summary"), "summary");
    const std::optional<StepSummary> found = StepLog::of_process().summary(steps);
    result.steps = found ? found->steps : 0;
    if (!found) return;
    const StepBreakdown& parts = found->breakdown;
    const StepTraffic& sent = found->traffic;
    result.compute_seconds = parts.compute_seconds;
    result.exposed_seconds = parts.exposed_seconds;
    result.straggler_seconds = parts.straggler_seconds;
    result.waited_seconds = found->waited_seconds;
    result.slowest_rank = parts.slowest_rank;
    // NOLINTNEXTLINE(bugprone-suspicious-stringview-data-usage): it ends with a zero
    result.bottleneck = to_string(bottleneck_of(parts)).data();
    result.traffic = {sent.micro_batches, sent.sent_micro_batches, sent.sent_bytes,
                      sent.dense_bytes,   sent.weight_bytes,       sent.dense_weight_bytes};
  });
}

}  // extern "C"
