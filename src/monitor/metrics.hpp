// A rank's metrics as a file in Prometheus's text format, for node_exporter's textfile collector.
#pragma once

#include <atomic>
#include <chrono>
#include <filesystem>
#include <string>

#include <boost/asio/steady_timer.hpp>

#include "src/engine/engine.hpp"
#include "tersum/config.hpp"

namespace tersum::monitor {

/// Writes at its start, at intervals and at its end. Lives on the engine's thread.
class MetricsFile {
 public:
  MetricsFile(runtime::Engine& engine, const Config& config, int rank);
  ~MetricsFile();
  MetricsFile(const MetricsFile&) = delete;
  MetricsFile& operator=(const MetricsFile&) = delete;

 private:
  void write_regularly();
  std::string text() const;
  void store(const std::string& text);

  runtime::Engine& engine_;
  const std::filesystem::path path_;
  const std::string labels_;
  const std::chrono::milliseconds interval_;
  const bool is_first_;
  const std::shared_ptr<boost::asio::steady_timer> timer_;
  std::atomic<bool> is_storing_{false};
  bool has_complained_ = false;
  runtime::WorkerPool writer_{1};  // a file system may be slow, and the engine must not wait
};

}  // namespace tersum::monitor
