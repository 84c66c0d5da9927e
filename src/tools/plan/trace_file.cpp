#include "src/tools/plan/trace_file.hpp"

#include <algorithm>
#include <filesystem>
#include <set>

#include "src/tools/input/text_file.hpp"
#include "src/tools/plan/table.hpp"
#include "tersum/error.hpp"

namespace tersum::tools {
namespace {

using std::chrono::nanoseconds;

constexpr std::size_t kMostTableMiB = 16, kMostTimelineMiB = 4096;

/// Columns of a kind of table.
struct Format {
  std::string name, size;
  std::vector<std::string> backward, forward;  ///< their sums; empty: from the other pass
  double unit_ns;                              ///< of the times; 0: these are operations
  bool in_forward_order;

  const std::string& first_time() const { return forward.empty() ? backward[0] : forward[0]; }
  bool counts_elements() const { return size == "numel"; }
};

const std::vector<Format>& formats() {
  static const std::vector<Format> list = {
      {"name", "numel", {"gap_us"}, {}, 1e3, false},
      {"op", "param_bytes", {"bwd_ms"}, {"fwd_ms"}, 1e6, true},
      {"layer", "bytes", {"ig_cycles", "wg_cycles"}, {"fwd_cycles"}, 1, true},
      {"name", "numel", {}, {"fwd_flops_per_sample"}, 0, true},
  };
  return list;
}

std::vector<std::string> known_columns() {
  std::set<std::string> names;
  for (const Format& format : formats()) {
    names.insert({format.name, format.size});
    names.insert(format.backward.begin(), format.backward.end());
    names.insert(format.forward.begin(), format.forward.end());
  }
  return {names.begin(), names.end()};
}

nanoseconds to_time(double ns) {
  return nanoseconds(static_cast<nanoseconds::rep>(ns));
}

/// Layers in backward order, operations as nanoseconds.
std::vector<TracedGradient> layers_of(Table& table, const Format& format, std::string* remark) {
  const std::size_t name = table.column(format.name);
  const bool whole = format.counts_elements();
  std::vector<Table::NumberColumn> columns{{table.column(format.size), whole ? 1 : 0, whole}};
  for (const auto* pass : {&format.backward, &format.forward})
    for (const std::string& time : *pass) columns.push_back({table.column(time)});
  const std::string of_total = table.drop_totals(name, columns);
  if (remark != nullptr) *remark = of_total;
  table.require_cells(
      1 + std::max(name, std::ranges::max(columns, {}, &Table::NumberColumn::index).index));
  const std::vector<std::vector<double>> numbers = table.numbers(columns);
  const double unit_ns = format.unit_ns == 0 ? 1 : format.unit_ns;

  std::vector<TracedGradient> layers;
  double all_ns = 0;
  for (const std::vector<double>& row : numbers) {
    const CsvRow& text = table.rows()[layers.size()];
    double backward_ns = 0, forward_ns = 0;
    for (std::size_t i = 1; i < row.size(); ++i)
      (i <= format.backward.size() ? backward_ns : forward_ns) += row[i] * unit_ns;
    all_ns += backward_ns + forward_ns;
    if (all_ns > kLongestStepNs)
      table.refuse("its times add up to years; check their unit", text.line);
    TracedGradient& layer = layers.emplace_back();
    layer.name = text.cells[name];
    layer.count = static_cast<std::size_t>(whole ? row[0] : row[0] / sizeof(float));
    layer.backward = to_time(format.backward.empty() ? 2 * forward_ns : backward_ns);
    layer.forward = to_time(format.forward.empty() ? backward_ns / 2 : forward_ns);
  }
  if (format.in_forward_order) std::ranges::reverse(layers);
  return layers;
}

/// Layers without parameters become part of the one whose gradient comes next, or of the last one.
std::vector<TracedGradient> join_empty(const std::vector<TracedGradient>& layers) {
  std::vector<TracedGradient> gradients;
  TracedGradient before;
  for (const TracedGradient& layer : layers) {
    before.backward += layer.backward;
    before.forward += layer.forward;
    if (layer.count == 0) continue;
    gradients.push_back({layer.name, layer.count, before.backward, before.forward});
    before = {};
  }
  if (!gradients.empty()) {
    gradients.back().backward += before.backward;
    gradients.back().forward += before.forward;
  }
  return gradients;
}

/// Returns the factor.
double stretch(std::vector<TracedGradient>& gradients, nanoseconds compute) {
  double now_ns = 0;
  for (const TracedGradient& g : gradients)
    now_ns += static_cast<double>((g.backward + g.forward).count());
  if (now_ns == 0)
    throw Error(Code::InvalidArgument, "the trace has no times that could be stretched");
  const double factor = static_cast<double>(compute.count()) / now_ns;
  for (TracedGradient& g : gradients) {
    g.backward = to_time(static_cast<double>(g.backward.count()) * factor);
    g.forward = to_time(static_cast<double>(g.forward.count()) * factor);
  }
  return factor;
}

}  // namespace

std::vector<TracedGradient> parse_table(std::string bytes, const std::string& path,
                                        bool may_count_operations, std::string* remark) {
  Table table(std::move(bytes), path, known_columns(), "name, numel and gap_us");
  const auto known = std::ranges::find_if(
      formats(), [&](const Format& format) { return table.has_column(format.first_time()); });
  const Format& format = known == formats().end() ? formats().front() : *known;
  std::vector<TracedGradient> gradients = join_empty(layers_of(table, format, remark));
  if (gradients.empty()) table.refuse("holds no gradient");
  if (format.unit_ns == 0 && !may_count_operations)
    throw Error(
        Code::InvalidArgument,
        path +
            " counts operations: pass the time of the forward and backward pass with --compute-ms");
  return gradients;
}

std::vector<TracedGradient> read_timeline(const std::string& path, TraceFacts* facts) {
  LimitedFile file(path, kMostTimelineMiB, "record fewer steps");
  return parse_timeline(file, path, facts);
}

std::vector<TracedGradient> read_trace(const std::string& path, std::optional<nanoseconds> compute,
                                       TraceFacts* facts) {
  TraceFacts unused;
  TraceFacts& found = facts != nullptr ? *facts : unused;
  std::vector<TracedGradient> gradients;
  if (std::filesystem::is_directory(path)) {
    gradients = read_timeline((std::filesystem::path(path) / "timeline.json").string(), &found);
  } else if (path.ends_with(".json")) {
    gradients = read_timeline(path, &found);
  } else {
    gradients = parse_table(read_file(path, kMostTableMiB, "give one row for each gradient"), path,
                            compute.has_value(), &found.remark);
  }
  const double factor = compute && !found.job ? stretch(gradients, *compute) : 1;
  found.slowest.compute_ms *= factor;
  found.slowest.usual_ms *= factor;
  return gradients;
}

}  // namespace tersum::tools
