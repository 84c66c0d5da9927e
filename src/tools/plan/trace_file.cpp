#include "src/tools/plan/trace_file.hpp"

#include <algorithm>
#include <charconv>
#include <filesystem>
#include <fstream>
#include <string_view>
#include <type_traits>

#include "tersum/error.hpp"

namespace tersum::tools {
namespace {

using std::chrono::nanoseconds;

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

/// Cells of a line. One in quotes may hold commas.
std::vector<std::string> fields_of(std::string line) {
  constexpr std::string_view kByteOrderMark = "\xef\xbb\xbf";  // spreadsheets write one
  if (line.starts_with(kByteOrderMark)) line.erase(0, kByteOrderMark.size());
  if (!line.empty() && line.back() == '\r') line.pop_back();
  std::vector<std::string> fields;
  bool quoted = false, open = false;
  for (const char c : line) {
    if (!open) fields.emplace_back();
    open = true;
    if (c == '"')
      quoted = !quoted;
    else if (c == ',' && !quoted)
      open = false;
    else if (c != ' ' || !fields.back().empty())
      fields.back() += c;
  }
  return fields;
}

nanoseconds to_time(double ns) {
  return nanoseconds(static_cast<nanoseconds::rep>(ns));
}

class TableReader {
 public:
  explicit TableReader(const std::string& path) : path_(path), file_(path) {
    if (!file_) throw Error(Code::InvalidArgument, "cannot read " + path);
  }

  /// Layers in backward order, operations as nanoseconds. `counts_operations` tells whether they are
  /// that.
  std::vector<TracedGradient> read(bool& counts_operations) {
    header_ = next();
    if (header_.empty()) refuse("is empty; it needs the columns name, numel and gap_us");
    const auto known = std::ranges::find_if(formats(), [&](const Format& format) {
      return std::ranges::count(header_, format.first_time()) > 0;
    });
    const Format& format = known == formats().end() ? formats().front() : *known;
    const std::size_t name = column(format.name), size = column(format.size);
    const std::vector<std::size_t> backward = columns(format.backward),
                                   forward = columns(format.forward);
    std::size_t last = std::max(name, size);
    for (const auto* cells : {&backward, &forward})
      for (const std::size_t cell : *cells) last = std::max(last, cell);
    counts_operations = format.unit_ns == 0;
    const double unit_ns = counts_operations ? 1 : format.unit_ns;

    std::vector<TracedGradient> layers;
    for (row_ = next(); !row_.empty(); row_ = next()) {
      if (row_.size() <= last) refuse("has too few columns");
      TracedGradient layer;
      layer.name = row_[name];
      layer.count = format.counts_elements()
                        ? number<std::size_t>(size, 1)
                        : static_cast<std::size_t>(number<double>(size, 0) / sizeof(float));
      const double backward_ns = sum(backward) * unit_ns, forward_ns = sum(forward) * unit_ns;
      layer.backward = to_time(backward.empty() ? 2 * forward_ns : backward_ns);
      layer.forward = to_time(forward.empty() ? backward_ns / 2 : forward_ns);
      layers.push_back(std::move(layer));
    }
    if (format.in_forward_order) std::ranges::reverse(layers);
    return layers;
  }

  [[noreturn]] void refuse(const std::string& what) const {
    throw Error(Code::InvalidArgument, path_ + ", line " + std::to_string(line_) + ": " + what);
  }

 private:
  static constexpr double kLargest = 1e12;

  /// Fields of the next line that is not blank; none at the end of the file.
  std::vector<std::string> next() {
    for (std::string line; std::getline(file_, line);) {
      ++line_;
      auto fields = fields_of(line);
      if (!fields.empty()) return fields;
    }
    return {};
  }
  std::size_t column(const std::string& name) const {
    const auto found = std::ranges::find(header_, name);
    if (found == header_.end()) refuse("has no column " + name);
    return static_cast<std::size_t>(found - header_.begin());
  }
  std::vector<std::size_t> columns(const std::vector<std::string>& names) const {
    std::vector<std::size_t> found;
    for (const std::string& name : names) found.push_back(column(name));
    return found;
  }
  double sum(const std::vector<std::size_t>& cells) const {
    double total = 0;
    for (const std::size_t cell : cells) total += number<double>(cell, 0);
    return total;
  }
  /// All of the cell as a number from `least` to kLargest.
  template <class Number>
  Number number(std::size_t cell, Number least) const {
    const std::string& field = row_[cell];
    Number value{};
    const auto [end, code] = std::from_chars(field.data(), field.data() + field.size(), value);
    if (code == std::errc() && end == field.data() + field.size() && value >= least &&
        static_cast<double>(value) <= kLargest)
      return value;
    refuse("'" + field + "' is no " + (std::is_integral_v<Number> ? "whole " : "") +
           "number from " + std::to_string(static_cast<int>(least)) + " to 1e12");
  }

  const std::string path_;
  std::ifstream file_;
  int line_ = 0;
  std::vector<std::string> header_, row_;
};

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

void stretch(std::vector<TracedGradient>& gradients, nanoseconds compute) {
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
}

}  // namespace

std::vector<TracedGradient> read_trace(const std::string& path,
                                       std::optional<nanoseconds> compute) {
  std::vector<TracedGradient> gradients;
  if (std::filesystem::is_directory(path)) {
    gradients = read_timeline((std::filesystem::path(path) / "timeline.json").string());
  } else if (path.ends_with(".json")) {
    gradients = read_timeline(path);
  } else {
    TableReader table(path);
    bool counts_operations = false;
    gradients = join_empty(table.read(counts_operations));
    if (gradients.empty()) table.refuse("holds no gradient");
    if (counts_operations && !compute)
      throw Error(Code::InvalidArgument,
                  path + " counts operations: say how long the forward and the backward pass take");
  }
  if (compute) stretch(gradients, *compute);
  return gradients;
}

}  // namespace tersum::tools
