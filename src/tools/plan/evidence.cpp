#include "src/tools/plan/evidence.hpp"

#include <algorithm>
#include <cmath>
#include <limits>
#include <utility>

#include "compressors/text.hpp"
#include "src/sync/plan.hpp"
#include "src/tools/plan/csv.hpp"
#include "src/tools/plan/table.hpp"
#include "tersum/compressor.hpp"
#include "tersum/error.hpp"

namespace tersum::tools {
namespace {

using compressors::lower_case;

/// Without a module's path, in lower case, and "adamw" for the names of Adam in the frameworks.
std::string usual_name(const std::string& optimizer) {
  constexpr std::pair<std::string_view, std::string_view> kAliases[] = {
      {"adam", "adamw"},      {"adamw_torch", "adamw"}, {"adamw_torch_fused", "adamw"},
      {"fusedadam", "adamw"}, {"fused_adam", "adamw"},  {"sgdm", "sgd"},
      {"momentum", "sgd"},    {"nesterov", "sgd"},      {"muonwithauxadam", "muon"},
      {"muon+adamw", "muon"}, {"muonadamw", "muon"}};
  std::string name = lower_case(optimizer.substr(optimizer.rfind('.') + 1));
  for (const auto& [alias, usual] : kAliases)
    if (name == alias) return std::string(usual);
  return name;
}

[[noreturn]] void refuse_evidence(const std::string& what) {
  throw Error(Code::InvalidArgument, what);
}

/// Returns the cell of a row in the column of this name. It is empty if there is none.
std::string cell_of(const Table& table, const CsvRow& row, const std::string& column) {
  if (!table.has_column(column)) return "";
  const std::size_t index = table.column(column);
  return index < row.cells.size() ? row.cells[index] : "";
}

/// Returns the mark of the first number that can have only one, or none if no number shows it.
std::optional<char> decimal_mark_of(const Table& table) {
  if (table.separator() == ',') return '.';
  for (const CsvRow& row : table.rows()) {
    for (const char* column : {"loss", "dense_loss", "accuracy", "dense_accuracy", "steps"}) {
      const std::string cell = cell_of(table, row, column);
      const bool has_point = read_number(cell, '.').has_value();
      if (has_point != read_number(cell, ',').has_value()) return has_point ? '.' : ',';
    }
  }
  return std::nullopt;
}

/// The cells of a row by the names of their columns.
class NamedCells {
 public:
  NamedCells(const Table& table, const CsvRow& row, std::optional<char> decimal_mark)
      : table_(table), row_(row), decimal_mark_(decimal_mark) {}

  /// Empty if the row or the table has no such cell.
  std::string text(const std::string& column) const { return cell_of(table_, row_, column); }

  int line() const { return row_.line; }

  /// What the cell means with each decimal mark that the table may have. None is an error.
  std::vector<double> readings(const std::string& column, double least = 1e-9) const {
    const std::string cell = text(column);
    std::vector<double> values;
    for (const char mark : {'.', ','}) {
      const std::optional<double> value = read_number(cell, mark);
      if (decimal_mark_.value_or(mark) == mark && value && *value >= least && *value <= 1e9)
        values.push_back(*value);
    }
    if (values.empty()) refuse_number(column);
    return values;
  }

  /// The quotient of two cells. "1,601" may be 1601, but then so is its neighbour. Beside a whole
  /// number, it is what lies nearer to that.
  double ratio(const std::string& column, const std::string& dense_column) const {
    for (const std::string& one : {column, dense_column})
      if (decimal_mark_ == '.' && text(one).contains(',')) refuse_number(one);
    std::vector<double> ratios;
    for (const double dense : readings(dense_column))
      for (const double value : readings(column, 0)) ratios.push_back(value / dense);
    return std::ranges::min(ratios, {}, [](double one) { return std::abs(std::log(one)); });
  }

  /// A count has no decimals, so the mark in "5,000" groups thousands unless the table shows else.
  int count(const std::string& column) const {
    const double value = std::ranges::max(readings(column));
    if (value != std::floor(value)) refuse_evidence(column + " is no whole number");
    return static_cast<int>(value);
  }

  /// A mean over seeds may have decimals, but it is at most the training's `steps`.
  double mean_steps(const std::string& column, int steps) const {
    const auto [least, most] = std::ranges::minmax(readings(column));
    return most <= steps ? most : least;
  }

 private:
  [[noreturn]] void refuse_number(const std::string& column) const {
    refuse_evidence(column + " is " + compressors::quoted(text(column)) +
                    "; write a positive number up to 1e9, with a decimal " +
                    (decimal_mark_ == ',' ? "comma, as the other cells have" : "point"));
  }

  const Table& table_;
  const CsvRow& row_;
  std::optional<char> decimal_mark_;
};

double loses_percent_of(const NamedCells& cells) {
  const bool is_accuracy = !cells.text("dense_accuracy").empty();
  const std::string column = is_accuracy ? "accuracy" : "loss";
  (void)cells.readings("dense_" + column);  // A training that has diverged needs it too.
  const std::string result = lower_case(cells.text(column));
  if (result.empty() || result == "nan" || result == "inf")
    return std::numeric_limits<double>::infinity();
  const double percent = 100 * (cells.ratio(column, "dense_" + column) - 1);
  return std::round((is_accuracy ? -percent : percent) * 1e6) / 1e6 + 0.0;  // 1.02 to 1 is just 2 %
}

/// None for a row about an optimizer that does its own communication.
std::optional<Training> training_of(const NamedCells& cells, const std::string& task) {
  Training training;
  training.spec = cells.text("spec");
  const std::string kind = lower_case(cells.text("kind"));
  if (kind != "compressor" && kind != "sync" && kind != "optimizer")
    refuse_evidence("kind is " + compressors::quoted(kind) +
                    "; write compressor, sync or optimizer");
  const bool is_dense = training.spec == "none";
  if (kind == "optimizer" && !is_dense) return std::nullopt;
  if (kind == "sync" && !is_dense) training.kind = MethodKind::Sync;
  training.identity = identity_of(training.kind, training.spec);
  training.optimizer = usual_name(cells.text("optimizer"));
  const auto is_ascii = [](char c) { return c >= ' ' && c <= '~'; };
  if (training.optimizer.empty() || !std::ranges::all_of(training.optimizer, is_ascii))
    refuse_evidence("names no optimizer: " + compressors::quoted(cells.text("optimizer")) +
                    "; write a name in ASCII letters, such as adamw");
  training.line = cells.line();
  training.task = cells.text("task").empty() ? task : cells.text("task");
  training.ranks = cells.count("ranks");
  training.seeds = cells.count("seeds");
  training.steps = cells.count("steps");
  training.loses_percent = loses_percent_of(cells);
  if (!cells.text("steps_to_dense_loss").empty())
    training.steps_to_dense = cells.mean_steps("steps_to_dense_loss", training.steps);
  return training;
}

/// The dense training of the same task and length: with as many ranks and seeds, if there is one.
/// If only the task differs, one of them is probably misspelt, and the row would count for nothing.
std::optional<double> dense_steps_for(const Training& training, const std::vector<Training>& dense,
                                      const std::string& path) {
  const Training *same = nullptr, *of_other_task = nullptr;
  int best = -1;
  for (const Training& other : dense) {
    if (other.optimizer != training.optimizer || other.steps != training.steps) continue;
    if (other.task != training.task) {
      of_other_task = &other;
      continue;
    }
    const int likeness =
        (other.ranks == training.ranks ? 2 : 0) + (other.seeds == training.seeds ? 1 : 0);
    if (likeness <= best) continue;
    best = likeness;
    same = &other;
  }
  if (same != nullptr) return same->steps_to_dense;
  if (of_other_task == nullptr) return std::nullopt;
  refuse_evidence(path + ", line " + std::to_string(training.line) + ": the task " +
                  compressors::quoted(training.task) + " has no row with the spec none, and line " +
                  std::to_string(of_other_task->line) + " has the task " +
                  compressors::quoted(of_other_task->task) + "; spell both alike, or add that row");
}

Table evidence_table(std::string bytes, const std::string& path) {
  Table table(
      std::move(bytes), path,
      {"optimizer", "kind", "spec", "ranks", "seeds", "steps", "loss", "dense_loss",
       "steps_to_dense_loss"},
      "optimizer, kind, spec, ranks, seeds, steps, loss, dense_loss and steps_to_dense_loss");
  const bool has_loss = !table.has_column("dense_accuracy") || table.has_column("dense_loss");
  for (const char* column :
       {"optimizer", "kind", "spec", "ranks", "seeds", "steps", has_loss ? "loss" : "accuracy",
        has_loss ? "dense_loss" : "dense_accuracy", "steps_to_dense_loss"}) {
    (void)table.column(column);  // It throws unless there is just one.
  }
  if (table.rows().empty()) table.refuse("has no rows below its header");
  return table;
}

}  // namespace

std::string identity_of(MethodKind kind, const std::string& spec) {
  return kind == MethodKind::Sync ? sync::describe(SyncPlan(spec)) : make_compressor(spec)->spec();
}

std::vector<Training> parse_evidence(std::string bytes, const std::string& path,
                                     const std::string& task, std::vector<std::string>* left_out) {
  const Table table = evidence_table(std::move(bytes), path);
  const std::optional<char> decimal_mark = decimal_mark_of(table);
  std::vector<Training> trainings, dense;
  for (const CsvRow& row : table.rows()) {
    try {
      if (auto training = training_of(NamedCells(table, row, decimal_mark), task))
        (training->identity == "none" ? dense : trainings).push_back(std::move(*training));
    } catch (const Error& error) {
      const std::string message =
          path + ", line " + std::to_string(row.line) + ": " + error.status().message();
      if (left_out == nullptr) refuse_evidence(message);
      left_out->push_back(message);
    }
  }
  for (Training& training : trainings)
    training.dense_steps = dense_steps_for(training, dense, path);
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
