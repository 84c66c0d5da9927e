#include "src/monitor/metrics.hpp"

#include <unistd.h>

#include <algorithm>
#include <array>
#include <cctype>
#include <charconv>
#include <cmath>
#include <fstream>
#include <map>

#include "src/monitor/monitor.hpp"
#include "src/monitor/report.hpp"

namespace tersum::monitor {
namespace {

std::string label(const std::string& name, const std::string& value) {
  std::string text = name + "=\"";
  for (const char c : valid_utf8(value)) {
    if (c == '\\' || c == '"' || c == '\n') text += '\\';
    text += c == '\n' ? 'n' : c;
  }
  return text + '"';
}

std::string number_text(double value) {
  if (std::isnan(value)) return "NaN";
  if (std::isinf(value)) return "+Inf";
  std::array<char, 32> text{};
  return {text.data(), std::to_chars(text.data(), text.data() + text.size(), value).ptr};
}

std::string file_name(std::string job, int rank) {
  const auto is_unsafe = [](unsigned char c) { return std::isalnum(c) == 0 && c != '-'; };
  std::ranges::replace_if(job, is_unsafe, '_');
  return "tersum-" + job.substr(0, 200) + "-rank-" + std::to_string(rank) + ".prom";
}

}  // namespace

void prepare_metrics_directory(const std::string& directory) {
  std::error_code error;
  std::filesystem::create_directories(directory, error);
  if (!error && ::access(directory.c_str(), W_OK | X_OK) != 0) {
    error.assign(errno, std::generic_category());
  }
  if (!error) return;
  throw Error(Code::InvalidArgument, "TERSUM_METRICS: no file can be written in " + directory +
                                         " (" + error.message() + "): name another directory");
}

MetricsFile::MetricsFile(runtime::Engine& engine, const Config& config, int rank)
    : engine_(engine),
      path_(std::filesystem::absolute(config.metrics) / file_name(config.job, rank)),
      labels_(label("tersum_job", config.job) + "," + label("rank", std::to_string(rank))),
      interval_(config.metrics_interval),
      is_first_(rank == 0),
      timer_(std::make_shared<boost::asio::steady_timer>(engine.context())) {
  write_regularly();
}

MetricsFile::~MetricsFile() {
  try {
    writer_.run([this, last = text()] { store(last); });
  } catch (const std::exception&) {  // NOLINT(bugprone-empty-catch): the file before stays
  }
}

void MetricsFile::write_regularly() {
  if (!is_storing_.exchange(true)) writer_.run([this, now = text()] { store(now); });
  timer_->expires_after(interval_);
  timer_->async_wait([this, timer = std::weak_ptr(timer_)](const boost::system::error_code&) {
    if (!timer.expired()) write_regularly();
  });
}

std::string MetricsFile::text() const {
  using Series = std::map<std::string, double>;  // by further labels
  std::string all;
  const auto add = [&](const std::string& name, const char* help, const Series& series) {
    all += "# HELP " + name + " " + help + "\n# TYPE " + name;
    all += name.ends_with("_total") ? " counter\n" : " gauge\n";
    for (const auto& [labels, value] : series) {
      all.append(name).append("{").append(labels_).append(labels);
      all.append("} ").append(number_text(value)).append("\n");
    }
  };
  const auto one = [](auto value) { return Series{{"", static_cast<double>(value)}}; };
  const Activity now = engine_.activity();
  const Counters& counters = engine_.counters();
  Series late, errors, residuals;
  for (const auto& [rank, reason] : now.late) {
    late["," + label("peer", std::to_string(rank))] = now.call ? now.call->seconds : 0;
  }
  for (const auto& [name, ratio] : counters.quality.noise())
    errors["," + label("gradient", name)] = ratio;
  for (const auto& [name, norm] : counters.quality.residual_norms())
    residuals["," + label("gradient", name)] = norm;
  add("tersum_ranks", "Ranks that have not left the job.",
      one(engine_.options().hosts.size() - now.left.size()));
  add("tersum_failed", "1 if the job has lost a rank.", one(!now.failure.is_ok()));
  add("tersum_step", "Completed training steps.", one(counters.steps()));
  Series parts, waited, micro_batches;
  if (const auto recent = StepLog::of_process().summary(kRecentSteps)) {
    waited = one(recent->waited_seconds);
    micro_batches = one(recent->traffic.micro_batches);
    if (is_first_) {  // Only rank 0 has the times of all ranks.
      parts["," + label("part", "compute")] = recent->breakdown.compute_seconds;
      parts["," + label("part", "exposed_communication")] = recent->breakdown.exposed_seconds;
      parts["," + label("part", "stragglers")] = recent->breakdown.straggler_seconds;
    }
  }
  add("tersum_step_seconds", "Breakdown of the job's recent step time.", parts);
  add("tersum_step_waited_seconds", "Time this rank waited in a recent step.", waited);
  add("tersum_step_micro_batches", "Backward passes in a recent step.", micro_batches);
  add("tersum_calls_total", "Completed calls and slices.", one(now.calls));
  add("tersum_failed_calls_total", "Calls and slices that failed, for example by timeout.",
      one(counters.failed_calls.load()));
  add("tersum_sent_bytes_total", "Bytes sent, excluding direct GPU-to-GPU transfers.",
      one(counters.sent_bytes.load()));
  add("tersum_step_bytes_total", "Bytes sent by training steps.", one(counters.step_bytes.load()));
  add("tersum_dense_bytes_total", "Bytes that the same steps would send with fp32 all-reduce.",
      one(counters.dense_bytes.load()));
  add("tersum_wait_seconds_total", "Time with a call in flight.", one(now.busy_seconds));
  add("tersum_call_age_seconds", "Age of the oldest call in flight.",
      one(now.call ? now.call->seconds : 0));
  add("tersum_late_seconds", "Age of the call that each peer is delaying.", late);
  add("tersum_compression_error_ratio",
      "Element-wise ratio of compression noise to gradient, measured on a sample.", errors);
  add("tersum_residual_norm", "Euclidean norm of the error-feedback residual.", residuals);
  return all;
}

/// Readers see the old file or the new one.
void MetricsFile::store(const std::string& text) {
  const std::filesystem::path fresh = path_.string() + ".new";
  std::ofstream file(fresh, std::ios::binary | std::ios::trunc);
  file << text;
  file.close();
  std::error_code error;
  if (file) std::filesystem::rename(fresh, path_, error);
  if ((!file || error) && !std::exchange(has_complained_, true)) {
    engine_.logger().warn("TERSUM_METRICS: cannot write " + path_.string());
  }
  is_storing_ = false;
}

}  // namespace tersum::monitor
