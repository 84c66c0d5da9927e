#include "src/session/package_variables.hpp"

#include <algorithm>
#include <array>
#include <atomic>

#include "compressors/rules.hpp"
#include "compressors/text.hpp"
#include "src/base/log.hpp"
#include "src/base/setting_kinds.hpp"
#include "tersum/communicator.hpp"
#include "tersum/compressor.hpp"
#include "tersum/model_sync.hpp"

namespace tersum {
namespace {

enum class PackageKind : std::uint8_t { Auto, Sync, Switch, Weights, Accumulation };

struct PackageRow {
  std::string_view variable;
  PackageKind kind;
  std::string_view help;
};

constexpr auto kPackageRows = std::to_array<PackageRow>({
    {"TERSUM_AUTO", PackageKind::Auto,
     "Compressor for unchanged programs of torch.distributed, where it pays; none: only what is "
     "lossless"},
    {"TERSUM_TORCH_SYNC", PackageKind::Sync,
     "Method of sync() that replaces the gradient exchange, such as diloco:steps=100"},
    {"TERSUM_TORCH_OVERLAP", PackageKind::Switch,
     "1: the exchange of a DDP model continues during the next forward pass"},
    {"TERSUM_TORCH_WEIGHTS", PackageKind::Weights,
     "How a sharded model all-gathers its weights: delta, delta:share=gpu, a quantiser or none"},
    {"TERSUM_TORCH_ACCUMULATION", PackageKind::Accumulation,
     "local or local:share=gpu: micro-batches are summed inside each host; none: they are not"},
    {"TERSUM_TORCH_ALL_CALLS", PackageKind::Switch,
     "1: the backend tersum replaces NCCL and Gloo under the launcher"},
    {"TERSUM_CHECK_REPLICAS", PackageKind::Switch,
     "0: under Horovod and JAX, replicas may differ after the first step"},
});

/// Returns whether `value` is `method`, alone or with the place of a rank's share.
bool is_with_share(const std::string& value, const std::string& method) {
  return value == method || value == method + ":share=pinned" || value == method + ":share=gpu";
}

std::string package_spelling(PackageKind kind, const std::string& given) {
  std::string text(compressors::unquoted(given));
  const std::optional<bool> is_on = switch_of(text);
  const bool is_off = is_on.has_value() && !*is_on;
  if (text.empty()) return text;
  if (kind == PackageKind::Switch) return is_on.has_value() ? (is_off ? "0" : "1") : text;
  if (kind == PackageKind::Sync) return is_off ? "" : text;
  if (kind == PackageKind::Auto) return spec_spelling(text);
  if (is_off) return "none";
  std::string word = compressors::lower_case(text);
  std::erase(word, ' ');
  if (kind == PackageKind::Weights)
    return is_with_share(word, "delta") ? word : spec_spelling(text);
  return is_with_share(word, "local") ? word : text;
}

/// Returns why a value in its usual spelling is invalid, or "".
std::string package_problem(PackageKind kind, const std::string& value) try {
  if (value.empty()) return {};
  switch (kind) {
    case PackageKind::Auto:
      if (value != "none" && (switch_of(value) || compressors::lower_case(value) == "auto"))
        return "the variable is no switch: give a compressor such as preset:lean, or unset it";
      (void)make_compressor(value);
      break;
    case PackageKind::Sync:
      (void)SyncPlan(value);
      break;
    case PackageKind::Switch:
      if (value != "0" && value != "1") return "use 1 or 0";
      break;
    case PackageKind::Weights:
      if (is_with_share(value, "delta")) break;
      if (!compressors::nearest_word(value.substr(0, value.find(':')), {"delta"}).empty())
        return "write delta or delta:share=gpu";
      (void)compressed_bytes(value, 1, DType::Float32);
      break;
    case PackageKind::Accumulation:
      if (value != "none" && !is_with_share(value, "local"))
        return "write local, local:share=gpu or none";
      break;
  }
  return {};
} catch (const Error& error) {
  return error.status().message();
}

std::string value_in(const SettingsEnvironment& environment, std::string_view variable) {
  const auto found = environment.find(std::string(variable));
  return found == environment.end() ? "" : usual_spelling(found->first, found->second);
}

/// Returns whether all gradients stay dense, although the program has not asked for that.
bool is_dense_by_default(const Config& config, const std::vector<Gradient>& gradients,
                         const ExchangeOptions& options) {
  if (config.compressor != "none") return false;
  const compressors::CompressorRules rules(
      "none", options.compressor_rules.value_or(config.compressor_rules), 0);
  bool has_default = false;
  for (const Gradient& gradient : gradients) {
    const auto named =
        gradient.compressor ? make_compressor(*gradient.compressor) : rules.matching(gradient.key);
    if (named && named->spec() != "none") return false;
    has_default = has_default || !named;
  }
  return has_default;
}

}  // namespace

std::vector<PackageVariable> package_variables(const SettingsEnvironment& environment) {
  std::vector<PackageVariable> variables;
  variables.reserve(kPackageRows.size());
  for (const PackageRow& row : kPackageRows) {
    variables.push_back(
        {std::string(row.variable), value_in(environment, row.variable), std::string(row.help)});
  }
  return variables;
}

std::vector<std::string> package_problems(const SettingsEnvironment& environment) {
  std::vector<std::string> problems;
  for (const auto& [variable, text] : environment) {
    const auto* const row = std::ranges::find(kPackageRows, variable, &PackageRow::variable);
    if (row == kPackageRows.end()) {
      std::string misspelling = misspelling_text(variable, text);
      if (variable.starts_with("TERSUM_TORCH_") && !misspelling.empty())
        problems.push_back(std::move(misspelling));
      continue;
    }
    const std::string value = package_spelling(row->kind, text);
    const std::string reason = package_problem(row->kind, value);
    if (!reason.empty()) problems.push_back(refusal_text(variable, value, reason));
  }
  return problems;
}

std::string usual_spelling(const std::string& variable, const std::string& text) {
  const auto* const row = std::ranges::find(kPackageRows, variable, &PackageRow::variable);
  if (row != kPackageRows.end()) return package_spelling(row->kind, text);
  if (const SettingRow* const setting = find_setting(variable)) return spelling_of(*setting, text);
  const std::string misspelling =
      variable.starts_with("TERSUM_") ? misspelling_text(variable, text) : "";
  if (!misspelling.empty()) throw Error(Code::InvalidArgument, misspelling);
  return std::string(compressors::trim(text));
}

void warn_of_wrong_variable(const Communicator& communicator,
                            const std::vector<Gradient>& gradients,
                            const ExchangeOptions& options) {
  static std::atomic_flag has_warned;
  if (communicator.rank() != 0 || communicator.size() == 1 || options.compressor) return;
  const SettingsEnvironment environment = read_settings_environment();
  const Config& config = communicator.config();
  const std::string spec = value_in(environment, "TERSUM_AUTO");
  const bool is_for_sums = config.sum_compressor != "none";
  if (!is_for_sums && (spec.empty() || !switch_of(spec).value_or(true))) return;
  for (const char* const deciding : {"TERSUM_COMPRESSOR", "TERSUM_TORCH_SYNC"})
    if (!value_in(environment, deciding).empty()) return;
  if (!is_dense_by_default(config, gradients, options) || has_warned.test_and_set()) return;
  const std::string cause =
      is_for_sums ? "TERSUM_SUM_COMPRESSOR reaches only the program's own sums, and not the "
                    "gradients of an optimizer or a gradient exchange"
                  : "TERSUM_AUTO applies only to models that torch.distributed trains, so this "
                    "exchange sends dense gradients";
  const std::string& wanted = is_for_sums ? config.sum_compressor : spec;
  const bool is_valid = package_problem(PackageKind::Auto, wanted).empty();
  Logger(config.log)
      .warn(cause +
            ". To compress them, set TERSUM_COMPRESSOR=" + (is_valid ? wanted : "preset:lean"));
}

}  // namespace tersum
