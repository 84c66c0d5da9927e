#include "src/engine/engine.hpp"

#include <pthread.h>

#include <algorithm>
#include <chrono>

#include "src/engine/failure_propagator.hpp"
#include "src/engine/stall_monitor.hpp"

namespace tersum::runtime {
namespace {

// For what is still to be sent; after a failure nobody waits for it.
constexpr auto kCloseDeadline = std::chrono::milliseconds(1000);
constexpr auto kLastCloseDeadline = std::chrono::milliseconds(100);
constexpr auto kShortestSpan = std::chrono::microseconds(1);      // of a slice in a timeline
constexpr auto kCommandInterval = std::chrono::milliseconds(20);  // while others have to leave

}  // namespace

// ---- the end ----

void Engine::leave(const Farewell& farewell) noexcept {
  if (on_engine_thread()) return end(farewell);
  submit(make_command([this, farewell] { end(farewell); }));
}

void Engine::join_before_exit() noexcept {
  const auto limit = options_.shutdown_timeout + std::chrono::milliseconds(kCloseDeadline) * 2;
  const auto until = std::chrono::system_clock::now().time_since_epoch() + limit;
  const auto seconds = std::chrono::floor<std::chrono::seconds>(until);
  const timespec time{seconds.count(), std::chrono::nanoseconds(until - seconds).count()};
  (void)::pthread_timedjoin_np(thread_.native_handle(), nullptr, &time);
}

/// In one go: nothing else of this engine has a turn any more. It may stand on top of any callback
/// of the program's, so it relies on none of the engine's loops coming to their ends.
void Engine::end(const Farewell& farewell) noexcept {
  if (stopped_) return;
  failures_->begin_to_leave();
  std::vector<std::uint32_t> ids;
  for (const auto& [id, group] : tables_.groups) ids.push_back(id);
  for (std::uint32_t id : ids) remove_group(id, farewell.reason);
  const auto begin = Clock::now();
  finish_lingering(begin + options_.shutdown_timeout);
  if (stopped_) return;
  const auto lingered = Clock::now() - begin;
  while (!tables_.groups.empty()) {
    // Its peers are not told. They can finish their calls unless they need this rank once more.
    const auto group = tables_.groups.begin()->second;
    fail_group(*group, failures_->cause_of_removal(*group, farewell.reason), false);
    remove_group(group->id(), farewell.reason);
  }
  failures_->stop();
  stalls_->stop();
  std::vector<std::vector<std::byte>> blobs;
  bool all_have_left = false;
  // First the control plane, so that nobody takes the end of a connection for a failure.
  if (control_) {
    control_->leave(trace_->serialise(control_->clock_offset()), [&](auto all) {
      blobs = std::move(all);
      all_have_left = true;
      timeline_given_ = control_->has_root();
    });
  }
  // Operations that failed just now still hold buffers: let the transport go, then nothing is in
  // use.
  transport_->close(failures_->job_failure().is_ok() ? kCloseDeadline : kLastCloseDeadline);
  end_operations(farewell.process_ends);
  if (control_) {
    // Rank 0 is where the others' control connections lead to, and collects timelines.
    const bool after_all = farewell.after_all || rank_ == 0 || tracing() || options_.relays;
    const auto until = Clock::now() + std::max<Clock::duration>(
                                          options_.shutdown_timeout - lingered, kLastCloseDeadline);
    while (!all_have_left && (after_all || !good_bye_heard_) && Clock::now() < until) {
      context_->restart();
      context_->run_one_until(std::min(until, Clock::now() + kCommandInterval));
      commands_.run_all();
    }
    control_->close();
  }
  write_trace(blobs);
  stopped_ = true;
}

/// Goes on as the loop does, while operations linger.
void Engine::finish_lingering(Clock::time_point until) noexcept {
  const auto goes_on = [&] {
    return !stopped_ && Clock::now() < until &&
           std::ranges::any_of(tables_.active | std::views::values, &Operation::lingers);
  };
  if (!goes_on()) return;
  boost::asio::steady_timer alarm_clock(*context_, until);
  alarm_clock.async_wait([](const boost::system::error_code&) {});
  while (goes_on()) {
    const bool busy = turn();
    context_->restart();
    if (context_->poll() == 0 && !busy && goes_on()) sleep();
  }
}

void Engine::end_operations(bool process_ends) noexcept {
  run_ready();
  const auto outside = [](const auto& entry) { return entry.second->outside_ > 0; };
  // The pool and devices will soon be done, but for a thread that is in exit().
  const auto until = process_ends ? Clock::now() + kLastCloseDeadline : Clock::time_point::max();
  while (std::ranges::any_of(tables_.active, outside) && Clock::now() < until) {
    if (!commands_.run_all()) std::this_thread::yield();
    run_ready();
    look_at_polled();
  }
  if (std::ranges::any_of(tables_.active, outside)) return;
  while (!tables_.active.empty()) {
    auto operation = tables_.active.begin()->second;
    operation->awaits_verdict_ = false;
    operation->finish_if_quiet();
    if (tables_.active.contains(operation->key_)) retire(*operation);
  }
}

// ---- timelines ----

void Engine::record_trace(const Operation& operation) noexcept {
  if (!tracing()) return;
  const Signature& signature = operation.signature_;
  TraceArguments arguments;
  try {
    arguments.key = operation.trace_label.empty() ? operation.name() : operation.trace_label;
  } catch (const std::bad_alloc&) {  // a span without a label is still a span
  }
  arguments.bytes = static_cast<std::int64_t>(signature.count * element_bytes(signature.dtype));
  const auto now = Clock::now();
  if (signature.kind != CallKind::ExchangeSlice) {
    const auto end = operation.lingers() ? operation.lingers_since_ : now;
    trace_->span("collectives", to_string(signature.kind), "collective", operation.started_, end,
                 arguments);
    return;
  }
  arguments.slice = operation.key_.slice;
  const std::string lane = "slice " + std::to_string(arguments.slice);
  const auto& notes = operation.notes_;
  for (std::size_t i = 0; i < notes.size(); ++i) {
    const auto [doing, begin] = notes[i];
    const auto end = i + 1 < notes.size() ? notes[i + 1].second : now;
    if (end - begin >= kShortestSpan) trace_->span(lane, doing, "slice", begin, end, arguments);
  }
}

/// Rank 0 has everybody's spans after a good end, and a job of one rank always has; otherwise, also
/// when others go on without this rank, each rank writes what it has.
void Engine::write_trace(std::vector<std::vector<std::byte>>& blobs) noexcept {
  if (!tracing()) return;
  try {
    if (!control_ && rank_ == 0) blobs.push_back(trace_->serialise({}));
    if (!blobs.empty())
      write_merged_trace(options_.trace_directory, blobs);
    else if (!timeline_given_ || !failures_->job_failure().is_ok() || rank_ == 0)
      write_rank_trace(options_.trace_directory, rank_, trace_->serialise({}));
  } catch (const std::exception& error) {
    logger_.error(error.what());
  }
}

}  // namespace tersum::runtime
