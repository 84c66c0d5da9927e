// What trainings have shown of each method: how much it loses, and how many steps it needs.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

namespace tersum::tools {

/// A method that ends further from dense training than this is said to lose.
inline constexpr double kMostLossPercent = 2;

/// What a spec is for: TERSUM_COMPRESSOR, or sync().
enum class MethodKind : std::uint8_t { Compressor, Sync };

/// One row of a table of evidence: a method, trained with one optimizer.
struct Training {
  std::string optimizer;
  MethodKind kind = MethodKind::Compressor;
  /// As the table has it, and as identity_of() has it.
  std::string spec, identity;
  /// What was trained: "a tiny transformer".
  std::string task;
  int ranks = 0, seeds = 0, steps = 0;
  int line = 0;  ///< of the file
  /// How much higher its loss, or how much lower its accuracy, is than that of dense training.
  /// Infinite if it has diverged.
  double loses_percent = 0;
  /// Steps until it is as good as dense training; none: it never is.
  std::optional<double> steps_to_dense;
  /// The same for dense training; none: the table has no such row.
  std::optional<double> dense_steps;
};

/// The same text for all spellings of a method. Error InvalidArgument for a wrong spec.
std::string identity_of(MethodKind kind, const std::string& spec);

/// The trainings, but for dense ones, in a CSV file as docs/reference/tools.md says. `task`
/// stands in for a missing column of that name. Error InvalidArgument names `path` and the line; with `left_out`, a
/// wrong row adds its message there instead.
std::vector<Training> parse_evidence(std::string bytes, const std::string& path,
                                     const std::string& task,
                                     std::vector<std::string>* left_out = nullptr);

/// A table of bench/results, as it was when this program was built.
struct BuiltInTable {
  std::string_view path, task, text;
};
std::vector<BuiltInTable> built_in_tables();

/// "adamw" for "Adam" and "torch.optim.AdamW". Error InvalidArgument unless it is sgd, adamw, muon,
/// other, or one of `trainings`.
std::string optimizer_named(const std::string& name, const std::vector<Training>& trainings);

/// From best to worst.
enum class Verdict : std::uint8_t {
  Trains,      ///< as well as dense training
  Unknown,     ///< there is no evidence, or not enough
  FallsShort,  ///< it does not lose, but has never been as good as dense training
  Loses,
};

/// What all trainings of a method say together. The worst one counts.
struct Finding {
  Verdict verdict = Verdict::Unknown;
  /// Its steps until it is as good as dense training, divided by those of dense training. Never
  /// below 1: a lead in a small task is mostly noise. With FallsShort it needs more than these.
  std::optional<double> relative_steps;
  /// The one that loses most comes first.
  std::vector<Training> trainings;
};

/// With an empty `optimizer` all optimizers count, and a method must train with both SGD and AdamW.
Finding find_evidence(const std::vector<Training>& trainings, MethodKind kind,
                      const std::string& spec, const std::string& optimizer);

}  // namespace tersum::tools
