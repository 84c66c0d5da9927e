#include "perf/report.hpp"

#include <algorithm>
#include <boost/algorithm/string/join.hpp>
#include <cstdio>
#include <cstring>
#include <fstream>
#include <utility>

#include "perf/charts.hpp"
#include "perf/gpu/device.hpp"
#include "src/tools/print.hpp"
#include "tersum/version.hpp"

namespace tersum::perf {
namespace {

using nlohmann::ordered_json;

double gigabytes_per_second(std::size_t bytes, double us) {
  return us > 0 ? static_cast<double>(bytes) / us / 1e3 : 0;
}

std::string short_number(double value) {
  return fmt::format("{:>7}", number_text(value));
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
      {"compressor", boost::join(options.compressors, " ")},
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

template <class... Values>
void Report::print(fmt::format_string<Values...> format, Values&&... values) const {
  if (!prints_) return;
  tools::print(format, std::forward<Values>(values)...);
  std::fflush(stdout);
}

void Report::header(const Peer& nccl) {
  print("# tersum-perf {}: {} {}, tersum {}, UCX {}\n", options_.collective->name,
        environment_.ranks, environment_.ranks == 1 ? "rank" : "ranks", version(),
        environment_.ucx);
  print("{}{}", environment_.lines(options_), note_);
  print("# iterations {}, warm-up {}, results {}; time: median of the slowest rank's\n",
        options_.iterations, options_.warmup, options_.check ? "checked" : "not checked");
  if (options_.device && !options_.compressor.empty()) {
    print("# {}; each call is waited for\n", device_name());
  } else if (options_.device) {
    print("# {}; calls follow each other in a stream{}, timed in batches\n", device_name(),
          options_.graph ? " as a CUDA graph" : "");
  }
  if (options_.compare_nccl) {
    print("# against NCCL {} ({}), in turn on the same buffers; ratio: its time over ours\n",
          nccl.version, nccl.library);
    document_["nccl"] = {{"version", nccl.version}, {"library", nccl.library}};
  }
  if (!options_.compressor.empty()) print_compressor();
  print("#\n");
  print_titles();
}

void Report::print_compressor() {
  std::string collective(options_.collective->name);
  std::replace(collective.begin(), collective.end(), '_', '-');
  print("# compressor {}; bandwidths are those of an uncompressed {} in this time\n",
        options_.all_compressors ? "all" : boost::join(options_.compressors, " "), collective);
  print("# dense: the time of the plain {} in {}; gain: that time over the compressed call's\n",
        collective, to_string(options_.dtype));
  print("# ratio: the bytes of that {} in {} over those that were sent\n", collective,
        options_.collective->reduces ? "fp32" : to_string(options_.dtype));
  if (options_.delta) {
    print("# {:g} % of the weights change from call to call\n", 100 * options_.changed);
  }
}

void Report::print_titles() {
  const char* start = "#       size         count    type    redop   root";
  const char* units = "#        (B)    (elements)                        ";
  const std::string unit = "(" + std::string(unit_.name) + ")";
  if (!options_.compressor.empty()) {
    print("{}     time eq.algbw eq.busbw  #wrong      wire    ratio    rel.L2   max.abs", start);
    print("    dense    gain{}{}{}\n", shows_link() ? "      link    ratio" : "",
          shows_shapes_ ? "       shape" : "", shows_names() ? "  compressor" : "");
    print("{}     (us) {} {}          (B/rank){:>34}(us){}\n", units, unit, unit, "",
          shows_link() ? "          (B/host)   (link)" : "");
    return;
  }
  const bool compare = options_.compare_nccl;
  const char* columns = compare ? "     time    algbw    busbw #wrong    NCCL   ratio #wrong"
                                : "     time    algbw    busbw #wrong";
  const std::string column_units =
      "     (us) " + unit + " " + unit + (compare ? "           (us)               " : "       ");
  const int width = static_cast<int>(std::strlen(columns));
  print("#{:49}{:<{}}{:<{}}\n", "", "             out-of-place", width, "               in-place",
        width);
  print("{}{}{}\n", start, columns, columns);
  print("{}{}{}\n", units, column_units, column_units);
}

std::string Report::row_start(std::size_t size_bytes, std::size_t count) const {
  const bool reduces = options_.collective->reduces, rooted = options_.collective->rooted;
  return fmt::format("{:12}  {:12}  {:>6}  {:>7}  {:5}", size_bytes, count,
                     to_string(options_.dtype), reduces ? to_string(options_.op) : "none",
                     rooted ? options_.root : -1);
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
    print("  {:>7} {:>8} {:>8} {:>6}", "N/A", "N/A", "N/A", "N/A");
    if (options_.compare_nccl) print(" {:>7} {:>7} {:>6}", "N/A", "N/A", "N/A");
    return nullptr;
  }
  ordered_json json = timing_json(row.size_bytes, measurement->timing, "");
  json["wire_bytes_per_rank"] = measurement->wire_bytes;
  json["wrong"] = options_.check ? ordered_json(measurement->wrong) : ordered_json(nullptr);
  wrong_ += std::max<std::int64_t>(0, measurement->wrong);
  print("  {} {:>8} {:>8} {:>6}", short_number(measurement->timing.median_us),
        bandwidth(json["algbw_gb_per_s"]), bandwidth(json["busbw_gb_per_s"]),
        count_or_none(measurement->wrong));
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
  print(" {} {} {:>6}", short_number(nccl.timing.median_us), short_number(ratio),
        count_or_none(nccl.wrong));
}

void Report::add(const Row& row) {
  print("{}", row_start(row.size_bytes, row.count));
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
    print("# left out: {} bytes{}, because {}\n", asked_bytes, shows_names() ? " with " + spec : "",
          result.left_out);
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
  print("{}  {} {:>8} {:>8} {:>7} {:>9.0f} {:>8.2f} {:>9} {:>9}",
        row_start(bytes, result.layout.part), short_number(result.timing.median_us),
        bandwidth(json["equivalent_algbw_gb_per_s"]), bandwidth(json["equivalent_busbw_gb_per_s"]),
        checked(std::to_string(result.wrong)), result.wire_bytes, result.ratio,
        checked(fmt::format("{:.2e}", result.relative_l2_error)),
        checked(fmt::format("{:.2e}", result.max_abs_error)));
  print("  {} {}", short_number(result.dense_us), short_number(result.gain()));
  if (shows_link()) print(" {:>9.0f} {:>8.2f}", result.link_bytes, result.link_ratio);
  const std::vector<std::size_t>& shape = result.layout.shape;
  if (shows_shapes_) {
    print(" {:>11}", shape.empty() ? "-" : fmt::format("{}x{}", shape[0], shape[1]));
  }
  print("{}\n", shows_names() ? "  " + spec : "");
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
  print("# Slowest rank : {}{} on {} takes {} to exchange {} bytes; the median is {}\n",
        slowest.stands_out ? "" : "none stands out; rank ", slowest.rank, host.name,
        time_text(slowest.times_us[rank]), bytes, time_text(slowest.median_us));
  if (slowest.stands_out && environment_.host_count > 1) {
    print("# tersum-perf links shows which hosts and links are slow\n");
  }
}

bool Report::finish() {
  const double average = bus_count_ > 0 ? bus_sum_ / bus_count_ : 0;
  if (environment_.ranks == 2) print("# Slowest rank : it takes three ranks to tell\n");
  print("# Out of bounds values : {} {}\n", wrong_, wrong_ == 0 ? "OK" : "FAILED");
  print("# Avg {}bus bandwidth : {} {}\n#\n", options_.compressor.empty() ? "" : "equivalent ",
        bandwidth(average), unit_.name);
  if (!ratios_.empty()) {
    std::sort(ratios_.begin(), ratios_.end());
    print("# NCCL's time over ours: least {:.2f}, median {:.2f}\n#\n", ratios_.front(),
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
