// What a user is told of a new gradient exchange: what it does, and which choices are poor.
#include <algorithm>
#include <map>
#include <mutex>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "compressors/rounds/low_rank.hpp"
#include "compressors/spec.hpp"
#include "src/exchange/exchange_plan.hpp"
#include "src/exchange/slice_codec.hpp"

namespace tersum {
namespace {

/// The gradients that one compressor has got, by their indices.
using Users = std::vector<std::size_t>;

/// A process says each thing once: FSDP has an exchange for each module, and front ends plan again.
void log_once(const Logger& log, LogLevel level, const std::string& topic,
              const std::string& message) {
  static std::mutex mutex;
  static std::set<std::string> said;
  if (!log.enabled(level)) return;
  const std::lock_guard lock(mutex);
  if (said.insert(topic).second) log.write(level, message);
}

bool registry_says(const Compressor& method, std::string_view need) {
  return compressors::needs_of(method.traits().name).contains(need);
}

/// Returns the rank of a low-rank method, and nothing for any other.
std::optional<std::size_t> low_rank_of(const Compressor& method) {
  if (!registry_says(method, "shapes")) return std::nullopt;
  const compressors::ParsedSpec spec = compressors::parse_spec(method.spec());
  const auto rank = spec.values.find("rank");
  if (rank == spec.values.end()) return std::nullopt;
  return std::stoul(rank->second);
}

/// Returns the spec of a gradient's compressor, or "none" if that sends the gradient as it is.
std::string effective_spec(const PlannedGradient& gradient) {
  const std::optional<std::size_t> rank = low_rank_of(*gradient.method);
  if (rank && compressors::MatrixShape(gradient.shape, *rank).rank == 0) return "none";
  return gradient.method->spec();
}

std::string count_of(std::size_t number, const std::string& noun) {
  return std::to_string(number) + " " + noun + (number == 1 ? "" : "s");
}

void log_summary(const ExchangePlan& plan, const Logger& log) {
  // The exchange of a trial or a measurement says nothing about what the job uses.
  const LogLevel level = plan.counts_steps ? LogLevel::Info : LogLevel::Debug;
  if (!log.enabled(level)) return;
  std::map<std::string, std::size_t> counts;
  std::size_t bytes = 0;
  for (const PlannedGradient& gradient : plan.gradients) {
    ++counts[effective_spec(gradient)];
    bytes += gradient.bytes();
  }
  const auto buckets = static_cast<std::size_t>(plan.slices.back().bucket) + 1;
  std::string line = "gradient exchange: " + count_of(plan.gradients.size(), "gradient") + " of " +
                     count_of(bytes, "byte") + " in " + count_of(buckets, "bucket") + " and " +
                     count_of(plan.slices.size(), "slice");
  for (const auto& [spec, count] : counts)
    line += "; compressor " + spec + " for " + count_of(count, "gradient");
  log_once(log, level, line, line);
}

/// A model's biases are vectors, too, so it warns only if most of the bytes stay uncompressed.
void warn_of_missing_shapes(const ExchangePlan& plan, const Users& users, const Logger& log) {
  const Compressor& method = *plan.gradients[users.front()].method;
  if (!low_rank_of(method)) return;
  std::size_t bytes = 0;
  std::size_t plain_bytes = 0;
  const PlannedGradient* largest = nullptr;
  for (const std::size_t index : users) {
    const PlannedGradient& gradient = plan.gradients[index];
    bytes += gradient.bytes();
    if (effective_spec(gradient) != "none") continue;
    plain_bytes += gradient.bytes();
    if (largest == nullptr || gradient.bytes() > largest->bytes()) largest = &gradient;
  }
  if (largest == nullptr || plain_bytes <= bytes / 2) return;
  const std::string name(method.traits().name);
  log_once(log, LogLevel::Warn, "shapes for " + name,
           name + " compresses only matrices that are larger than their factors, but " +
               (plain_bytes == bytes ? "all" : "most") +
               " of its bytes are in gradients without such a shape, as " + largest->key +
               ", and are sent uncompressed. Give the gradients their shapes (Gradient::shape in "
               "C++). If they are thin, or flat as a sharded model's are, use a compressor that "
               "needs no shapes, such as preset:lean");
}

void warn_of_missing_feedback(const Compressor& method, const Logger& log) {
  const CompressorTraits& traits = method.traits();
  const bool has_feedback = traits.keeps_gradients || traits.sends_changes;
  if (has_feedback || !traits.feeds_back || traits.bias == Bias::Unbiased) return;
  // A biased method that drops most elements needs it, whether it is ours or a plug-in's.
  if (!traits.sparse && !registry_says(method, "+ef")) return;
  log_once(log, LogLevel::Warn, "feedback for " + method.spec(),
           "the compressor " + method.spec() +
               " has no error feedback, so what it leaves out of a gradient is lost, and the model "
               "may learn worse. Append +ef to it, or use preset:lean, which needs none");
}

/// A benchmark or a compressed collective has a single tensor, and names the compressor for it.
bool is_training(const ExchangePlan& plan) {
  return plan.counts_steps && (plan.gradients.size() > 1 || !plan.gradients.front().compressor);
}

}  // namespace

std::string compressor_of(const ExchangePlan& plan, const PlannedSlice& slice) {
  std::string spec;
  for (const std::size_t index : slice.gradients) {
    spec = effective_spec(plan.gradients[index]);
    if (spec != "none") break;
  }
  return spec;
}

void log_notes(const ExchangePlan& plan,
               std::span<const std::shared_ptr<const runtime::SliceJob>> jobs, const Logger& log) {
  log_summary(plan, log);
  if (is_training(plan)) {
    std::map<std::string, Users> users_by_spec;
    for (std::size_t index = 0; index < plan.gradients.size(); ++index)
      users_by_spec[plan.gradients[index].method->spec()].push_back(index);
    for (const auto& [spec, users] : users_by_spec) {
      warn_of_missing_shapes(plan, users, log);
      warn_of_missing_feedback(*plan.gradients[users.front()].method, log);
    }
  }
  const auto name_of = [&](const runtime::SliceJob& job) {
    const auto& gradients = plan.slices[job.slice].gradients;
    return "gradient " + plan.list_keys(gradients, [](std::size_t) { return true; }) + ": ";
  };
  for (const auto& job : jobs) {
    const int ranks = job->hosts != nullptr ? plan.hosts.hosts() : plan.hosts.ranks();
    const std::string note = runtime::note_on_sums(*job, ranks);
    if (note.empty()) continue;
    log.warn(name_of(*job) + note);
    break;
  }
  const auto on_host = std::ranges::find_if(jobs, [](const auto& job) {
    return job->on_host && !runtime::has_device_form(*job->compressor);
  });
  if (on_host != jobs.end()) {
    log.warn(name_of(**on_host) + (*on_host)->compressor->spec() +
             " has no GPU kernels, so gradients are copied to host memory and compressed there");
  }
}

}  // namespace tersum
