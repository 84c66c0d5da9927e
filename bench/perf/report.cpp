#include "perf/report.hpp"

#include <algorithm>
#include <cstdarg>
#include <cstdio>
#include <cstring>
#include <fstream>
#include <utility>

#include "perf/charts.hpp"
#include "perf/gpu/device.hpp"
#include "tersum/version.hpp"

namespace tersum::perf {
namespace {

using nlohmann::ordered_json;

double gigabytes_per_second(std::size_t bytes, double us) {
  return us > 0 ? static_cast<double>(bytes) / us / 1e3 : 0;
}

std::string formatted(const char* format, double value) {
  char text[64];
  std::snprintf(text, sizeof(text), format, value);
  return text;
}

std::string short_number(double value) {
  const std::string text = number_text(value);
  return std::string(7 - std::min<std::size_t>(7, text.size()), ' ') + text;
}

std::string joined(const std::vector<std::string>& words) {
  std::string text;
  for (const std::string& word : words) text += (text.empty() ? "" : " ") + word;
  return text;
}

/// Wrong elements; those of a size that was not checked are not known.
std::string count_or_none(std::int64_t wrong) {
  return wrong < 0 ? "N/A" : std::to_string(wrong);
}

}  // namespace

void check_writable(const std::string& option, const std::string& path) {
  if (path.empty() || std::ofstream(path)) return;
  throw Error(Code::System,
              option + " " + path + ": cannot write that file (" + std::strerror(errno) + ")");
}

Report::Report(const Options& options, const Environment& environment, bool prints,
               std::string note)
    : options_(options),
      environment_(environment),
      prints_(prints),
      note_(std::move(note)),
      unit_(unit_for(environment.link_gbit_per_s)) {
  document_ = {
      {"tool", "tersum-perf"}, {"version", version()}, {"collective", options.collective->name}};
  document_.update(environment.json());
  document_.update({
      {"dtype", to_string(options.dtype)},
      {"op", options.collective->reduces ? to_string(options.op) : "none"},
      {"root", options.collective->rooted ? options.root : -1},
      {"iterations", options.iterations},
      {"warmup", options.warmup},
      {"checked", options.check},
      {"memory", options.device ? "cuda" : "host"},
      {"device", options.device ? device_name() : ""},
      {"graph", options.graph},
      {"compressor", joined(options.compressors)},
      {"compressors", options.compressors},
      {"results", ordered_json::array()},
      {"slowest_rank", nullptr},
  });
  if (options.delta) document_["changed"] = options.changed;
  shows_shapes_ = std::ranges::any_of(options.compressors, [&](const std::string& spec) {
    return !make_layout(options.with_compressor(spec), 1, 1).shape.empty();
  });
  if (!prints_) return;
  check_writable("--json", options.json);
  check_writable("--svg", options.svg);
}

void Report::print(const char* format, ...) {
  if (!prints_) return;
  va_list arguments;
  va_start(arguments, format);
  std::vprintf(format, arguments);
  va_end(arguments);
  std::fflush(stdout);
}

void Report::header(const Peer& nccl) {
  print("# tersum-perf %s: %d %s, tersum %s, UCX %s\n", options_.collective->name.data(),
        environment_.ranks, environment_.ranks == 1 ? "rank" : "ranks", version(),
        environment_.ucx.c_str());
  print("%s%s", environment_.lines(options_).c_str(), note_.c_str());
  print("# iterations %d, warm-up %d, results %s; time: median of the slowest rank's\n",
        options_.iterations, options_.warmup, options_.check ? "checked" : "not checked");
  if (options_.device && !options_.compressor.empty()) {
    print("# %s; each call is waited for\n", device_name().c_str());
  } else if (options_.device) {
    print("# %s; calls follow each other in a stream%s, timed in batches\n", device_name().c_str(),
          options_.graph ? " as a CUDA graph" : "");
  }
  if (options_.compare_nccl) {
    print("# against NCCL %s (%s), in turn on the same buffers; ratio: its time over ours\n",
          nccl.version.c_str(), nccl.library.c_str());
    document_["nccl"] = {{"version", nccl.version}, {"library", nccl.library}};
  }
  if (!options_.compressor.empty()) print_compressor();
  print("#\n");
  print_titles();
}

void Report::print_compressor() {
  std::string collective(options_.collective->name);
  std::replace(collective.begin(), collective.end(), '_', '-');
  print("# compressor %s; bandwidths are those of an uncompressed %s in this time\n",
        options_.all_compressors ? "all" : joined(options_.compressors).c_str(),
        collective.c_str());
  print("# dense: the time of the plain %s in %s; gain: that time over the compressed call's\n",
        collective.c_str(), to_string(options_.dtype).data());
  print("# ratio: the bytes of that %s in %s over those that were sent\n", collective.c_str(),
        options_.collective->reduces ? "fp32" : to_string(options_.dtype).data());
  if (options_.delta) {
    print("# %g %% of the weights change from call to call\n", 100 * options_.changed);
  }
}

void Report::print_titles() {
  const char* start = "#       size         count    type    redop   root";
  const char* units = "#        (B)    (elements)                        ";
  const std::string unit = "(" + std::string(unit_.name) + ")";
  if (!options_.compressor.empty()) {
    print("%s     time eq.algbw eq.busbw  #wrong      wire    ratio    rel.L2   max.abs", start);
    print("    dense    gain%s%s%s\n", shows_link() ? "      link    ratio" : "",
          shows_shapes_ ? "       shape" : "", shows_names() ? "  compressor" : "");
    print("%s     (us) %s %s          (B/rank)%34s(us)%s\n", units, unit.c_str(), unit.c_str(), "",
          shows_link() ? "          (B/host)   (link)" : "");
    return;
  }
  const bool compare = options_.compare_nccl;
  const char* columns = compare ? "     time    algbw    busbw #wrong    NCCL   ratio #wrong"
                                : "     time    algbw    busbw #wrong";
  const std::string column_units =
      "     (us) " + unit + " " + unit + (compare ? "           (us)               " : "       ");
  const int width = static_cast<int>(std::strlen(columns));
  print("#%49s%*s%*s\n", "", -width, "             out-of-place", -width,
        "               in-place");
  print("%s%s%s\n", start, columns, columns);
  print("%s%s%s\n", units, column_units.c_str(), column_units.c_str());
}

std::string Report::row_start(std::size_t size_bytes, std::size_t count) const {
  const bool reduces = options_.collective->reduces, rooted = options_.collective->rooted;
  char text[128];
  std::snprintf(text, sizeof(text), "%12zu  %12zu  %6s  %7s  %5d", size_bytes, count,
                to_string(options_.dtype).data(), reduces ? to_string(options_.op).data() : "none",
                rooted ? options_.root : -1);
  return text;
}

ordered_json Report::timing_json(std::size_t size_bytes, const Timing& timing, const char* prefix) {
  const double algorithm = gigabytes_per_second(size_bytes, timing.median_us);
  const double bus = algorithm * bus_factor(options_.collective->collective, environment_.ranks);
  bus_sum_ += bus;
  ++bus_count_;
  return {{"time_us", timing.median_us},
          {"min_us", timing.min_us},
          {"p99_us", timing.p99_us},
          {std::string(prefix) + "algbw_gb_per_s", algorithm},
          {std::string(prefix) + "busbw_gb_per_s", bus}};
}

ordered_json Report::add_measurement(const Row& row,
                                     const std::optional<Measurement>& measurement) {
  if (!measurement) {
    print("  %7s %8s %8s %6s", "N/A", "N/A", "N/A", "N/A");
    if (options_.compare_nccl) print(" %7s %7s %6s", "N/A", "N/A", "N/A");
    return nullptr;
  }
  ordered_json json = timing_json(row.size_bytes, measurement->timing, "");
  json["wire_bytes_per_rank"] = measurement->wire_bytes;
  json["wrong"] = options_.check ? ordered_json(measurement->wrong) : ordered_json(nullptr);
  wrong_ += std::max<std::int64_t>(0, measurement->wrong);
  print("  %s %8s %8s %6s", short_number(measurement->timing.median_us).c_str(),
        bandwidth(json["algbw_gb_per_s"]).c_str(), bandwidth(json["busbw_gb_per_s"]).c_str(),
        count_or_none(measurement->wrong).c_str());
  if (measurement->nccl) add_comparison(*measurement, json);
  return json;
}

void Report::add_comparison(const Measurement& measurement, ordered_json& json) {
  const Comparison& nccl = *measurement.nccl;
  const double ratio = nccl.timing.median_us / measurement.timing.median_us;
  ratios_.push_back(ratio);
  wrong_ += std::max<std::int64_t>(0, nccl.wrong);
  json["nccl"] = {{"time_us", nccl.timing.median_us},
                  {"min_us", nccl.timing.min_us},
                  {"p99_us", nccl.timing.p99_us},
                  {"wrong", options_.check ? ordered_json(nccl.wrong) : ordered_json(nullptr)},
                  {"ratio", ratio}};
  print(" %s %s %6s", short_number(nccl.timing.median_us).c_str(), short_number(ratio).c_str(),
        count_or_none(nccl.wrong).c_str());
}

void Report::add(const Row& row) {
  print("%s", row_start(row.size_bytes, row.count).c_str());
  ordered_json out_of_place = add_measurement(row, row.out_of_place);
  ordered_json in_place = add_measurement(row, row.in_place);
  print("\n");
  document_["results"].push_back({{"size_bytes", row.size_bytes},
                                  {"count", row.count},
                                  {"out_of_place", std::move(out_of_place)},
                                  {"in_place", std::move(in_place)}});
}

void Report::add(const std::string& spec, std::size_t asked_bytes, const CompressedResult& result) {
  if (!result.left_out.empty()) {
    print("# left out: %zu bytes%s, because %s\n", asked_bytes,
          shows_names() ? (" with " + spec).c_str() : "", result.left_out.c_str());
    document_["left_out"].push_back(
        {{"compressor", spec}, {"size_bytes", asked_bytes}, {"reason", result.left_out}});
    return;
  }
  const std::size_t bytes = result.layout.elements() * element_bytes(options_.dtype);
  const std::size_t elements = result.layout.part;
  const std::vector<std::size_t>& shape = result.layout.shape;
  ordered_json json = {{"compressor", spec},
                       {"asked_bytes", asked_bytes},
                       {"size_bytes", bytes},
                       {"count", elements}};
  json.update(timing_json(bytes, result.timing, "equivalent_"));
  json["dense_time_us"] = result.dense_us;
  json["gain"] = result.gain();
  json["wire_bytes_per_rank"] = result.wire_bytes;
  json["dense_bytes_per_rank"] = result.dense_bytes;
  json["ratio"] = result.ratio;
  json["link_bytes_per_host"] = result.link_bytes;
  json["link_ratio"] = result.link_ratio;
  if (!shape.empty()) json["shape"] = shape;
  json["relative_l2_error"] = options_.check ? ordered_json(result.relative_l2_error) : nullptr;
  json["max_abs_error"] = options_.check ? ordered_json(result.max_abs_error) : nullptr;
  json["wrong"] = options_.check ? ordered_json(result.wrong) : nullptr;
  wrong_ += result.wrong;
  print_row(spec, bytes, result, json);
  document_["results"].push_back(std::move(json));
}

void Report::print_row(const std::string& spec, std::size_t bytes, const CompressedResult& result,
                       const ordered_json& json) {
  const auto checked = [&](const std::string& text) { return options_.check ? text : "N/A"; };
  print("%s  %s %8s %8s %7s %9.0f %8.2f %9s %9s", row_start(bytes, result.layout.part).c_str(),
        short_number(result.timing.median_us).c_str(),
        bandwidth(json["equivalent_algbw_gb_per_s"]).c_str(),
        bandwidth(json["equivalent_busbw_gb_per_s"]).c_str(),
        checked(std::to_string(result.wrong)).c_str(), result.wire_bytes, result.ratio,
        checked(formatted("%.2e", result.relative_l2_error)).c_str(),
        checked(formatted("%.2e", result.max_abs_error)).c_str());
  print("  %s %s", short_number(result.dense_us).c_str(), short_number(result.gain()).c_str());
  if (shows_link()) print(" %9.0f %8.2f", result.link_bytes, result.link_ratio);
  const std::vector<std::size_t>& shape = result.layout.shape;
  if (shows_shapes_) {
    print(" %11s", shape.empty()
                       ? "-"
                       : (std::to_string(shape[0]) + "x" + std::to_string(shape[1])).c_str());
  }
  print("%s\n", shows_names() ? ("  " + spec).c_str() : "");
}

void Report::add(const SlowestRank& slowest, std::size_t bytes) {
  const auto rank = static_cast<std::size_t>(slowest.rank);
  const Host& host = environment_.members[hosts_of_ranks(environment_.members)[rank]];
  document_["slowest_rank"] = {{"rank", slowest.rank},
                               {"host", host.name},
                               {"stands_out", slowest.stands_out},
                               {"bytes", bytes},
                               {"median_us", slowest.median_us},
                               {"times_us", slowest.times_us}};
  print("# Slowest rank : %s%d on %s takes %s to exchange %zu bytes; the median is %s\n",
        slowest.stands_out ? "" : "none stands out; rank ", slowest.rank, host.name.c_str(),
        time_text(slowest.times_us[rank]).c_str(), bytes, time_text(slowest.median_us).c_str());
  if (slowest.stands_out && environment_.host_count > 1) {
    print("# tersum-perf links shows which hosts and links are slow\n");
  }
}

bool Report::finish() {
  const double average = bus_count_ > 0 ? bus_sum_ / bus_count_ : 0;
  if (environment_.ranks == 2) print("# Slowest rank : it takes three ranks to tell\n");
  print("# Out of bounds values : %lld %s\n", static_cast<long long>(wrong_),
        wrong_ == 0 ? "OK" : "FAILED");
  print("# Avg %sbus bandwidth : %s %s\n#\n", options_.compressor.empty() ? "" : "equivalent ",
        bandwidth(average).c_str(), unit_.name);
  if (!ratios_.empty()) {
    std::sort(ratios_.begin(), ratios_.end());
    print("# NCCL's time over ours: least %.2f, median %.2f\n#\n", ratios_.front(),
          ratios_[ratios_.size() / 2]);
  }
  if (prints_ && !options_.json.empty()) {
    document_["out_of_bounds_values"] = wrong_;
    document_["average_busbw_gb_per_s"] = average;
    std::ofstream file(options_.json);
    file << document_.dump(2) << '\n';
    if (!file.flush()) throw Error(Code::System, "--json " + options_.json + ": cannot write it");
  }
  if (prints_ && !options_.svg.empty()) write_charts(document_, options_.svg);
  return wrong_ == 0;
}

}  // namespace tersum::perf
