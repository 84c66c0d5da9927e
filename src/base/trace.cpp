#include "src/base/trace.hpp"

#include <algorithm>
#include <cstring>
#include <nlohmann/json.hpp>
#include <utility>

namespace tersum {
namespace {

std::int64_t nanoseconds(Trace::Clock::time_point time) noexcept {
  return std::chrono::duration_cast<std::chrono::nanoseconds>(time.time_since_epoch()).count();
}

std::atomic<bool> is_any_trace_enabled{false};

}  // namespace

Trace::Trace(int rank, bool enabled, std::size_t capacity)
    : rank_(rank), enabled_(enabled && capacity > 0), capacity_(capacity) {
  if (enabled_) is_any_trace_enabled = true;
}

Trace* Trace::of_compute() noexcept {
  if (!is_any_trace_enabled) return nullptr;
  static auto* const trace = new (std::nothrow) Trace(0, true);  // It outlives all engines.
  return trace;
}

void Trace::span(std::string_view lane, std::string_view name, std::string_view category,
                 Clock::time_point begin, Clock::time_point end,
                 TraceArguments arguments) noexcept {
  if (!enabled_) return;
  const std::int64_t begin_ns = nanoseconds(begin), end_ns = nanoseconds(end);
  try {
    TraceRecord record{std::string(lane), std::string(name),          std::string(category),
                       begin_ns,          std::max(begin_ns, end_ns), std::move(arguments)};
    TraceRecord oldest;  // its memory is freed outside of the lock
    const std::lock_guard lock(mutex_);
    if (records_.size() == capacity_) {
      oldest = std::move(records_.front());
      records_.pop_front();
      ++dropped_;
    }
    records_.push_back(std::move(record));
  } catch (...) {
    ++dropped_;
  }
}

std::vector<std::byte> Trace::serialise(std::chrono::nanoseconds clock_offset) const {
  if (!enabled_) return {};
  nlohmann::json records = nlohmann::json::array();
  for (const Trace* source : {this, static_cast<const Trace*>(of_compute())}) {
    if (source == nullptr) continue;
    const std::lock_guard lock(source->mutex_);
    for (const TraceRecord& r : source->records_) {
      if (source != this && r.end_ns < nanoseconds(created_)) continue;
      records.push_back(
          nlohmann::json::array({r.lane, r.name, r.category, r.begin_ns + clock_offset.count(),
                                 r.end_ns + clock_offset.count(), r.arguments.key,
                                 r.arguments.slice, r.arguments.bytes, r.arguments.details}));
    }
  }
  const nlohmann::json blob = {
      {"rank", rank_}, {"dropped", dropped_.load()}, {"records", std::move(records)}};
  // Keys are the user's bytes; what is not UTF-8 is replaced rather than refused.
  const std::string text = blob.dump(-1, ' ', false, nlohmann::json::error_handler_t::replace);
  std::vector<std::byte> bytes(text.size());
  std::memcpy(bytes.data(), text.data(), text.size());
  return bytes;
}

}  // namespace tersum
