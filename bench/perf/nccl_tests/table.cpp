#include "perf/nccl_tests/table.hpp"

#include <fmt/format.h>

#include <array>
#include <cstdio>
#include <ctime>
#include <iomanip>
#include <sstream>

#include "json_file.hpp"
#include "perf/gpu/device.hpp"
#include "tersum/version.hpp"

namespace tersum::perf::nccl_tests {
namespace {

using nlohmann::ordered_json;

constexpr int kTimestampWidth = 21;
constexpr double kShareOfMinBandwidth = 0.9;

template <class Value>
std::string cell(int width, const Value& value) {
  return fmt::format("  {:>{}}", value, width);
}

/// Takes as many decimals as the column has room for: up to two, or four on a slow link.
std::string number_cell(int width, double value) {
  std::string text;
  for (int decimals = value > 0 && value < 0.1 ? 4 : 2; decimals >= 0; --decimals) {
    text = fmt::format("{:.{}f}", value, decimals);
    if (std::ssize(text) <= width) break;
  }
  return cell(width, text);
}

std::string time_of_day() {
  const std::time_t now = std::time(nullptr);
  std::tm local{};
  std::ostringstream text;
  text << std::put_time(::localtime_r(&now, &local), "%Y-%m-%d %H:%M:%S");
  return text.str();
}

std::string parameters_of(const Command& command) {
  const Options& options = command.options;
  constexpr std::array kWhose = {"of rank 0", "averaged over the ranks", "of the fastest rank",
                                 "of the slowest rank"};
  const bool adds = options.step_bytes > 0;
  std::ostringstream text;
  text << "# nThread 1 nGpus 1 minBytes " << options.min_bytes << " maxBytes " << options.max_bytes
       << " step: " << (adds ? options.step_bytes : options.factor)
       << (adds ? "(bytes)" : "(factor)") << " warmup iters: " << options.warmup
       << " iters: " << options.iterations << " agg iters: 1 validation: " << options.check_passes
       << " graph: " << (options.graph ? options.batches : 0) << "\n# tensors in "
       << (options.device ? "the memory of " + device_name() : "host memory") << "\n# time: mean "
       << (options.blocking == Blocking::TimedBarrier ? "of a call and a barrier, " : "of a call, ")
       << kWhose[static_cast<std::size_t>(command.reported)] << '\n';
  return text.str();
}

std::string titles(bool timestamps) {
  const std::string names =
      cell(7, "time") + cell(6, "algbw") + cell(6, "busbw") + cell(6, "#wrong");
  const std::string units = cell(7, "(us)") + cell(6, "(GB/s)") + cell(6, "(GB/s)") + cell(6, "");
  return "#\n#" + cell(72, "out-of-place") + cell(29, "in-place") + "\n#" + cell(9, "size") +
         cell(12, "count") + cell(8, "type") + cell(6, "redop") + cell(6, "root") + names + names +
         (timestamps ? cell(kTimestampWidth, "timestamp") : "") + "\n#" + cell(9, "(B)") +
         cell(12, "(elements)") + cell(24, "") + units + units + "\n";
}

}  // namespace

Table::Table(Communicator& world, const Command& command, const Environment& environment,
             int group_size, const std::string& notes)
    : world_(world), command_(command), group_size_(group_size) {
  const Options& options = command.options;
  if (world.rank() == 0) check_writable("-J", options.json);
  document_ = {{"tool", "tersum-nccl-tests"}, {"version", version()}, {"test", command.test}};
  document_.update(environment.json());
  document_["ranks_in_group"] = group_size;
  document_["memory"] = options.device ? "cuda" : "host";
  document_["results"] = ordered_json::array();
  print("# tersum-nccl-tests " + command.test + ": " + std::to_string(environment.ranks) +
        (environment.ranks == 1 ? " rank" : " ranks") + ", tersum " + version() + ", UCX " +
        environment.ucx + "\n" + environment.lines(options) + parameters_of(command) + notes +
        titles(command.timestamps));
}

void Table::print(const std::string& text) const {
  if (world_.rank() != 0) return;
  std::fputs(text.c_str(), stdout);
  std::fflush(stdout);
}

double Table::reported_time(const Timing& timing) {
  double us = timing.own_mean_us;
  if (command_.reported == Reported::FirstRank) return us;
  ReduceOp op = ReduceOp::Average;
  if (command_.reported == Reported::Fastest) op = ReduceOp::Min;
  if (command_.reported == Reported::Slowest) op = ReduceOp::Max;
  world_.all_reduce(&us, &us, 1, DType::Float64, op).wait();
  return us;
}

ordered_json Table::add_form(const Row& row, const std::optional<Measurement>& measurement) {
  if (!measurement) {
    print(cell(7, "N/A") + cell(6, "N/A") + cell(6, "N/A") + cell(6, "N/A"));
    return nullptr;
  }
  const double us = reported_time(measurement->timing);
  const double algorithm = us > 0 ? static_cast<double>(row.size_bytes) / us / 1e3 : 0;
  const double bus = algorithm * bus_factor(command_.options.collective->collective, group_size_);
  bus_sum_ += bus;
  ++bus_count_;
  // All ranks of a group hold its sum, so the worst group's is reported.
  std::int64_t wrong = measurement->wrong;
  world_.all_reduce(&wrong, &wrong, 1, DType::Int64, ReduceOp::Max).wait();
  if (wrong > 0) wrong_ += wrong;
  print(number_cell(7, us) + number_cell(6, algorithm) + number_cell(6, bus) +
        (wrong < 0 ? cell(6, "N/A") : cell(6, wrong)));
  return {{"time", us},
          {"alg_bw", algorithm},
          {"bus_bw", bus},
          {"nwrong", wrong < 0 ? ordered_json(nullptr) : ordered_json(wrong)}};
}

void Table::add(const Options& options, const Row& row) {
  const std::string_view op = options.collective->reduces ? name_of(options.op) : "none";
  const int root = options.collective->rooted ? options.root : -1;
  print(cell(10, row.size_bytes) + cell(12, row.count) + cell(8, name_of(options.dtype)) +
        cell(6, op) + cell(6, root));
  ordered_json result = {{"size", row.size_bytes},
                         {"count", row.count},
                         {"type", name_of(options.dtype)},
                         {"redop", op},
                         {"root", root}};
  result["out_of_place"] = add_form(row, row.out_of_place);
  result["in_place"] = add_form(row, row.in_place);
  print((command_.timestamps ? cell(kTimestampWidth, time_of_day()) : "") + "\n");
  if (!options.json.empty()) document_["results"].push_back(std::move(result));
}

bool Table::finish() {
  const double average = bus_count_ > 0 ? bus_sum_ / static_cast<double>(bus_count_) : 0;
  // Rank 0 judges what it prints. Under -a 0 or a split, other ranks have other averages.
  const std::optional<double>& least = command_.min_bandwidth;
  int is_fast = !least || average >= kShareOfMinBandwidth * *least ? 1 : 0;
  world_.broadcast(&is_fast, 1, DType::Int32, 0).wait();
  const char* verdict = is_fast == 1 ? " OK" : " FAILED";
  std::ostringstream text;
  text << "# Out of bounds values : " << wrong_ << (wrong_ == 0 ? " OK" : " FAILED")
       << "\n# Avg bus bandwidth    : " << average << (least ? verdict : "") << "\n#\n";
  print(text.str());
  if (world_.rank() == 0 && !command_.options.json.empty()) {
    document_["out_of_bounds"] = {{"count", wrong_}, {"okay", wrong_ == 0}};
    document_["average_bus_bandwidth"] = {{"bandwidth", average}};
    if (least) document_["average_bus_bandwidth"]["okay"] = is_fast == 1;
    write_json(command_.options.json, document_);
  }
  return wrong_ == 0 && is_fast == 1;
}

}  // namespace tersum::perf::nccl_tests
