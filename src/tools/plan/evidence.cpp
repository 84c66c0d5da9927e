#include "src/tools/plan/evidence.hpp"

#include <algorithm>
#include <cctype>
#include <cmath>
#include <limits>
#include <utility>

#include "compressors/text.hpp"
#include "src/sync/plan.hpp"
#include "src/tools/plan/csv.hpp"
#include "src/tools/plan/text_file.hpp"
#include "tersum/compressor.hpp"
#include "tersum/error.hpp"

namespace tersum::tools {
namespace {

std::string in_lower_case(std::string text) {
  for (char& c : text) c = static_cast<char>(std::tolower(static_cast<unsigned char>(c)));
  return text;
}

/// Without a module's path, in lower case, and "adamw" for the names of Adam in the frameworks.
std::string usual_name(const std::string& optimizer) {
  constexpr std::pair<std::string_view, std::string_view> kAliases[] = {
      {"adam", "adamw"},      {"adamw_torch", "adamw"}, {"adamw_torch_fused", "adamw"},
      {"fusedadam", "adamw"}, {"fused_adam", "adamw"},  {"sgdm", "sgd"},
      {"momentum", "sgd"},    {"nesterov", "sgd"},      {"muonwithauxadam", "muon"},
      {"muon+adamw", "muon"}, {"muonadamw", "muon"}};
  std::string name = in_lower_case(optimizer.substr(optimizer.rfind('.') + 1));
  for (const auto& [alias, usual] : kAliases)
    if (name == alias) return std::string(usual);
  return name;
}

[[noreturn]] void refuse_evidence(const std::string& what) {
  throw Error(Code::InvalidArgument, what);
}

/// The cells of a row by the names of their columns.
class NamedCells {
 public:
  NamedCells(const std::vector<std::string>& header, const CsvRow& row)
      : header_(header), row_(row) {
    if (row.has_open_quote) refuse_evidence("has a quote that is never closed");
    if (row.cells.size() > header.size())
      refuse_evidence("has more cells than the header; put quotes around a spec with a comma");
  }

  /// Empty if the row or the table has no such cell.
  std::string text(const std::string& column) const {
    const auto index = std::ranges::find(header_, column) - header_.begin();
    return index < std::ssize(row_.cells) ? row_.cells[static_cast<std::size_t>(index)] : "";
  }

  double number(const std::string& column, bool may_be_zero = false) const {
    const std::string cell = text(column);
    const std::optional<double> value = read_number(cell, '.');
    if (!value || cell.find(',') != std::string::npos || *value > 1e9 ||
        *value < (may_be_zero ? 0 : 1e-9))
      refuse_evidence(column + " is " + compressors::quoted(cell) +
                      "; write a positive number up to 1e9, with a decimal point");
    return *value;
  }

  int count(const std::string& column) const {
    const double value = number(column);
    if (value != std::floor(value)) refuse_evidence(column + " is no whole number");
    return static_cast<int>(value);
  }

 private:
  const std::vector<std::string>& header_;
  const CsvRow& row_;
};

double loses_percent_of(const NamedCells& cells) {
  const bool is_accuracy = !cells.text("dense_accuracy").empty();
  const std::string column = is_accuracy ? "accuracy" : "loss";
  const double dense = cells.number("dense_" + column);
  const std::string result = in_lower_case(cells.text(column));
  if (result.empty() || result == "nan" || result == "inf")
    return std::numeric_limits<double>::infinity();
  const double percent = 100 * (cells.number(column, true) / dense - 1);
  return std::round((is_accuracy ? -percent : percent) * 1e6) / 1e6 + 0.0;  // 1.02 to 1 is just 2 %
}

/// None for a row about an optimizer that does its own communication.
std::optional<Training> training_of(const NamedCells& cells, const std::string& task) {
  Training training;
  training.spec = cells.text("spec");
  const std::string kind = in_lower_case(cells.text("kind"));
  if (kind != "compressor" && kind != "sync" && kind != "optimizer")
    refuse_evidence("kind is " + compressors::quoted(kind) +
                    "; write compressor, sync or optimizer");
  const bool is_dense = training.spec == "none";
  if (kind == "optimizer" && !is_dense) return std::nullopt;
  if (kind == "sync" && !is_dense) training.kind = MethodKind::Sync;
  training.identity = identity_of(training.kind, training.spec);
  training.optimizer = usual_name(cells.text("optimizer"));
  if (training.optimizer.empty()) refuse_evidence("names no optimizer");
  training.task = cells.text("task").empty() ? task : cells.text("task");
  training.ranks = cells.count("ranks");
  training.seeds = cells.count("seeds");
  training.steps = cells.count("steps");
  training.loses_percent = loses_percent_of(cells);
  if (!cells.text("steps_to_dense_loss").empty())
    training.steps_to_dense = cells.number("steps_to_dense_loss");
  return training;
}

/// The dense training of the same task and length: with as many ranks and seeds, if there is one.
std::optional<double> dense_steps_for(const Training& training,
                                      const std::vector<Training>& dense) {
  std::optional<double> steps;
  int best = -1;
  for (const Training& other : dense) {
    if (other.optimizer != training.optimizer || other.task != training.task ||
        other.steps != training.steps)
      continue;
    const int likeness =
        (other.ranks == training.ranks ? 2 : 0) + (other.seeds == training.seeds ? 1 : 0);
    if (likeness <= best) continue;
    best = likeness;
    steps = other.steps_to_dense;
  }
  return steps;
}

std::vector<std::string> evidence_header(CsvReader& reader, const std::string& path) {
  std::vector<std::string> header = reader.next().value_or(CsvRow()).cells;
  for (std::string& name : header) name = in_lower_case(name);
  const bool has_loss = std::ranges::count(header, "dense_accuracy") == 0 ||
                        std::ranges::count(header, "dense_loss") > 0;
  for (const char* column :
       {"optimizer", "kind", "spec", "ranks", "seeds", "steps", has_loss ? "loss" : "accuracy",
        has_loss ? "dense_loss" : "dense_accuracy", "steps_to_dense_loss"}) {
    if (std::ranges::count(header, column) != 1)
      refuse_evidence(path + " needs one column " + column +
                      " in its first row, whose cells are separated by commas");
  }
  return header;
}

}  // namespace

std::string identity_of(MethodKind kind, const std::string& spec) {
  return kind == MethodKind::Sync ? sync::describe(SyncPlan(spec)) : make_compressor(spec)->spec();
}

std::vector<Training> parse_evidence(std::string bytes, const std::string& path,
                                     const std::string& task, std::vector<std::string>* left_out) {
  const std::string text = plain_text(std::move(bytes), path);
  CsvReader reader(text, ',');
  const std::vector<std::string> header = evidence_header(reader, path);
  std::vector<Training> trainings, dense;
  while (const std::optional<CsvRow> row = reader.next()) {
    try {
      if (auto training = training_of(NamedCells(header, *row), task))
        (training->identity == "none" ? dense : trainings).push_back(std::move(*training));
    } catch (const Error& error) {
      const std::string message =
          path + ", line " + std::to_string(row->line) + ": " + error.status().message();
      if (left_out == nullptr) refuse_evidence(message);
      left_out->push_back(message);
    }
  }
  for (Training& training : trainings) training.dense_steps = dense_steps_for(training, dense);
  return trainings;
}

std::string optimizer_named(const std::string& name, const std::vector<Training>& trainings) {
  std::vector<std::string> known{"sgd", "adamw", "muon"};
  for (const Training& training : trainings)
    if (std::ranges::count(known, training.optimizer) == 0) known.push_back(training.optimizer);
  std::string usual = usual_name(name);
  if (usual == "other" || std::ranges::count(known, usual) > 0) return usual;
  std::string list;
  for (const std::string& one : known) list += one + ", ";
  refuse_evidence("there is no optimizer " + compressors::quoted(name) +
                  compressors::suggestion(usual, known) + "; give " + list + "or other");
}

Finding find_evidence(const std::vector<Training>& trainings, MethodKind kind,
                      const std::string& spec, const std::string& optimizer) {
  const std::string identity = identity_of(kind, spec);
  if (identity == "none") return {Verdict::Trains, 1.0, {}};
  Finding finding{Verdict::Trains, std::nullopt, {}};
  std::vector<std::string> missing{"sgd", "adamw"};
  if (!optimizer.empty()) missing = {optimizer};
  const auto at_best = [&](Verdict verdict) {
    finding.verdict = std::max(finding.verdict, verdict);
  };
  for (const Training& training : trainings) {
    if (training.kind != kind || training.identity != identity) continue;
    if (!optimizer.empty() && training.optimizer != optimizer) continue;
    finding.trainings.push_back(training);
    if (training.loses_percent > kMostLossPercent) at_best(Verdict::Loses);
    if (!training.steps_to_dense) at_best(Verdict::FallsShort);
    if (!training.dense_steps) continue;
    std::erase(missing, training.optimizer);
    const double relative =
        training.steps_to_dense.value_or(training.steps) / *training.dense_steps;
    finding.relative_steps = std::max(finding.relative_steps.value_or(1), relative);
  }
  if (!missing.empty()) at_best(Verdict::Unknown);
  if (finding.verdict == Verdict::Loses || finding.verdict == Verdict::Unknown)
    finding.relative_steps.reset();
  std::ranges::stable_sort(finding.trainings, std::ranges::greater(), &Training::loses_percent);
  return finding;
}

}  // namespace tersum::tools
