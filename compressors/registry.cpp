// The explicit list of all methods and presets, registration from outside, and make_compressor().
#include <algorithm>
#include <mutex>
#include <optional>

#include "compressors/decorators.hpp"
#include "compressors/feedback.hpp"
#include "compressors/methods.hpp"
#include "compressors/plugins.hpp"
#include "compressors/rules.hpp"
#include "compressors/spec.hpp"
#include "compressors/text.hpp"
#include "tersum/compressor.hpp"

namespace tersum {
namespace compressors {

const std::vector<Preset>& presets() {
  static const std::vector<Preset> all{
      {"lean", "lean:bits=4", "about 7x less traffic, stateless; start here"},
      {"tune", "lean:bits=2", "about 14x less traffic, stateless; for fine-tuning"},
      {"muon", "lean:bits=8", "about 4x less traffic, stateless; for Muon"},
      {"safe", "lean:bits=8+ef", "about 4x less traffic; converges like uncompressed training"},
      {"small", "lean:bits=4+ef", "about 7x less traffic, with error feedback"},
      {"tiny", "topk:ratio=0.01+ef", "about 40x less traffic on 4 hosts; for SGD, not for Adam"},
  };
  return all;
}

/// Returns the name in "preset:name+decorators", and the decorators. Nothing for other specs.
static std::optional<std::pair<std::string, std::string>> parse_preset(std::string_view spec) {
  constexpr std::string_view kPrefix = "preset:";
  if (!lower_case(trim(spec)).starts_with(kPrefix)) return std::nullopt;
  const std::string_view rest = trim(spec).substr(kPrefix.size());
  const std::size_t end = std::min(rest.find('+'), rest.size());
  return std::pair(lower_case(trim(rest.substr(0, end))), std::string(rest.substr(end)));
}

std::optional<std::string> preset_for_muon(std::string_view spec) {
  const auto preset = parse_preset(spec);
  if (!preset || (preset->first != "lean" && preset->first != "tune")) return std::nullopt;
  return "preset:muon" + preset->second;
}

std::string expand_preset(std::string_view spec) {
  const auto parsed = parse_preset(spec);
  if (!parsed) return std::string(spec);
  const auto& [name, decorators] = *parsed;
  std::vector<std::string> names;
  for (const Preset& preset : presets()) {
    if (preset.name == name) return std::string(preset.spec) + decorators;
    names.emplace_back(preset.name);
  }
  std::string list;
  for (const std::string& known : names) list += (list.empty() ? "" : ", ") + known;
  if (name.starts_with("hundredth") || name.starts_with("thousandth"))
    throw Error(Code::InvalidArgument,
                quoted(spec) +
                    " is a method of sync(), not a compressor: pass it to tersum.torch.sync() or "
                    "ModelSync, or set TERSUM_TORCH_SYNC for the launcher");
  throw Error(Code::InvalidArgument, "compressor " + quoted(spec) + ": there is no preset " +
                                         quoted(name) + suggestion(name, names) + "; there are " +
                                         list);
}

std::string_view needs_of(std::string_view method) {
  struct Need {
    std::string_view what;
    std::vector<std::string_view> methods;
  };
  static const std::vector<Need> all{
      {"+ef",
       {"topk", "sign", "onebit", "twobit", "qint", "3lc", "mxfp4", "nvfp4", "dryden", "sbc",
        "sidco", "gaussiank", "chunkedtopk", "sketchml", "cltk", "gtopk", "oktopk", "thc"}},
      {"+ef, the gradients' shapes", {"powersgd", "acpsgd"}},
      {"the gradients' shapes", {"atomo", "demo"}},
      {"the optimizer's momentum", {"dgc"}},
      {"a small learning rate", {"signsgd", "wangni"}},
  };
  for (const Need& need : all)
    if (std::ranges::find(need.methods, method) != need.methods.end()) return need.what;
  return {};
}

}  // namespace compressors

namespace {

using namespace compressors;

// One line per method.
std::vector<CompressorEntry> built_in() {
  return {
      {"none", wire_id::kNone, "fp32 as it is", make_none},
      {"fp16", wire_id::kFloat16, "rounded to IEEE half precision", make_float16},
      {"bf16", wire_id::kBFloat16, "rounded to bfloat16", make_bfloat16},
      {"topk", wire_id::kTopK, "largest magnitudes; ratio (0.01) or k", make_topk},
      {"randomk", wire_id::kRandomK,
       "random elements, the same on all ranks; ratio (0.01) or k, scale=none|unbiased",
       make_randomk},
      {"qint", wire_id::kQInt,
       "integers with a scale per block; bits=2..8 (4), block (512), rounding=nearest|stochastic",
       make_qint},
      {"lean", wire_id::kLean,
       "unbiased blocks of 64, after a scale for each column; zeros stay; bits=1..4|8 (4)", make_lean},
      {"sign", wire_id::kSign, "sign and mean magnitude per block; block (512)", make_sign},
      {"fp8", wire_id::kFp8, "8-bit floats with a scale per block; format=e4m3|e5m2, block (512)",
       make_fp8},
      {"mxfp8", wire_id::kMxFp8, "8-bit floats, 32 of which share a power of two; format=e4m3|e5m2",
       make_mxfp8},
      {"mxfp4", wire_id::kMxFp4, "4-bit floats, 32 of which share a power of two", make_mxfp4},
      {"nvfp4", wire_id::kNvFp4,
       "4-bit floats, 16 of which share an 8-bit scale; rounding=nearest|stochastic", make_nvfp4},
      {"qsgd", wire_id::kQsgd,
       "random levels of a block's norm; levels (16), norm=l2|max, block (256), "
       "coding=elias|fixed",
       make_qsgd},
      {"natural", wire_id::kNatural, "random powers of two", make_natural},
      {"nuqsgd", wire_id::kNuqsgd,
       "random powers of two times a block's norm; bits=2..6 (4), block (512)", make_nuqsgd},
      {"onebit", wire_id::kOneBit, "the mean of either sign per block; block (512)", make_onebit},
      {"twobit", wire_id::kTwoBit, "four levels that are fitted to each block; block (64)",
       make_twobit},
      {"ecq", wire_id::kEcq,
       "qsgd with decaying error feedback of its own; alpha (0.2), beta (0.9), and those of qsgd",
       make_ecq},
      {"3lc", wire_id::kThreeLc,
       "-1, 0 or 1 times the maximum, runs of zeros packed; sparsity=1..1.999 (1), block (65536)",
       make_three_lc},
      {"threshold", wire_id::kThreshold, "+-tau for magnitudes of tau or more; tau (0.001)",
       make_threshold},
      {"dryden", wire_id::kDryden,
       "the largest elements of either sign as their mean; ratio (0.01) or k", make_dryden},
      {"sbc", wire_id::kSbc, "the largest elements of one sign as their mean; ratio (0.01) or k",
       make_sbc},
      {"wangni", wire_id::kWangni,
       "random elements, large ones more often; ratio (0.01) or k, on average", make_wangni},
      {"adacomp", wire_id::kAdaComp,
       "what comes near the largest of its bin, with error feedback of its own; bin (500), factor "
       "(2)",
       make_adacomp},
      {"sidco", wire_id::kSidco,
       "about the largest magnitudes, by a fitted threshold; ratio (0.01) or k, "
       "fit=exponential|pareto",
       make_sidco},
      {"gaussiank", wire_id::kGaussianK,
       "about the largest magnitudes, by a normal threshold; ratio (0.01) or k", make_gaussiank},
      {"randomblock", wire_id::kRandomBlock,
       "elements in a row from a random one on; ratio (0.01) or k, scale=none|unbiased",
       make_randomblock},
      {"chunkedtopk", wire_id::kChunkedTopK,
       "largest magnitudes of each chunk in 2 bits; chunk (4096), k (64)", make_chunkedtopk},
      {"countsketch", wire_id::kCountSketch,
       "a count sketch, from which the largest elements are estimated; ratio (0.01) or k, rows (5), table (0.2)",
       make_countsketch},
      {"sketchml", wire_id::kSketchMl,
       "top-k values rounded to bucket means, with the bucket indices in a sketch; ratio (0.01) or "
       "k, "
       "buckets (256), rows (2), columns (0.3)",
       make_sketchml},
      {"powersgd", wire_id::kPowerSgd, "two thin factors of a matrix; rank (4)", make_powersgd},
      {"acpsgd", wire_id::kAcpSgd, "one of two thin factors of a matrix in turn; rank (4)",
       make_acpsgd},
      {"terngrad", wire_id::kTernGrad,
       "-1, 0 or 1 times a scale that all ranks share; clip in standard deviations (2.5)",
       make_terngrad},
      {"signsgd", wire_id::kSignSgd,
       "each element's sign by majority of the ranks; momentum (0; 0.9 is Signum)", make_signsgd},
      {"cltk", wire_id::kCltK,
       "the elements at one rank's top-k indices, with ranks taking turns; ratio (0.01) or k", make_cltk},
      {"gtopk", wire_id::kGTopK, "largest magnitudes of sums, merged in a tree; ratio (0.01) or k",
       make_gtopk},
      {"dgc", wire_id::kDgc,
       "top-k with momentum correction (DGC); ratio (0.001) or k, momentum (0.9), clip, warmup in steps",
       make_dgc},
      {"oktopk", wire_id::kOkTopK,
       "largest sums of largest magnitudes, by owners of balanced regions; ratio (0.01) or k",
       make_oktopk},
      {"intsgd", wire_id::kIntSgd, "integers on a scale that follows past results; bits=8|32 (8)",
       make_intsgd},
      {"thc", wire_id::kThc, "4-bit codes of the rotated gradient that add up as integers",
       make_thc},
      {"atomo", wire_id::kAtomo, "singular vectors of a matrix, drawn without bias; rank (3)",
       make_atomo},
      {"gradiveq", wire_id::kGradiVeq,
       "projections on principal components; slice (256), kept (32), learn (10) and use (90) steps",
       make_gradiveq},
      {"demo", wire_id::kDemo,
       "largest DCT coefficients of a momentum; k (32) of a tile of 64 x 64, beta (0.999), alpha (1), "
       "average=senders|all",
       make_demo},
  };
}

struct Registry {
  std::mutex mutex;
  std::vector<CompressorEntry> entries = built_in();
};

Registry& registry() {
  static auto* const instance = new Registry;  // A static object's destructor may still read specs.
  return *instance;
}

bool is_name(const std::string& name) {
  return !name.empty() && std::all_of(name.begin(), name.end(), [](char c) {
    return (c >= 'a' && c <= 'z') || (c >= 'A' && c <= 'Z') || (c >= '0' && c <= '9') || c == '_';
  });
}

using SpecValues = std::map<std::string, std::string>;

std::shared_ptr<const Compressor> make_exactly(const CompressorEntry& entry,
                                               const SpecValues& values) {
  SpecParameters parameters(entry.name, values);
  auto method = entry.make(parameters);
  parameters.finish();
  if (!method) throw Error(Code::Internal, "the factory of '" + entry.name + "' returned nothing");
  return method;
}

// A method from outside may have capitals in its parameters, so the user's spelling comes first.
std::shared_ptr<const Compressor> make_in_any_case(const CompressorEntry& entry,
                                                   const SpecValues& values) {
  SpecValues lower;
  for (const auto& [key, value] : values) lower[lower_case(key)] = lower_case(value);
  try {
    return make_exactly(entry, values);
  } catch (const Error&) {
    if (lower == values || lower.size() < values.size()) throw;
    if (entry.wire_id < wire_id::kFirstOutOfTree) return make_exactly(entry, lower);
    try {
      return make_exactly(entry, lower);
    } catch (const Error&) {  // NOLINT(bugprone-empty-catch): the first error has the user's words
    }
    throw;
  }
}

std::shared_ptr<const Compressor> make_method(const std::string& name, const SpecValues& values) {
  const std::vector<CompressorEntry> entries = compressor_entries();
  const std::string lower = lower_case(name);
  auto found = std::ranges::find(entries, name, &CompressorEntry::name);
  if (found == entries.end())
    found = std::ranges::find(entries, lower,
                              [](const CompressorEntry& entry) { return lower_case(entry.name); });
  if (found != entries.end()) return make_in_any_case(*found, values);
  if (std::ranges::find(presets(), lower, &Preset::name) != presets().end())
    throw Error(Code::InvalidArgument, "there is no method '" + name + "'; write preset:" + lower);
  std::vector<std::string> names{"preset"};
  for (const CompressorEntry& entry : entries) names.push_back(entry.name);
  std::string advice = suggestion(name, names);
  if (advice.empty())
    advice = "; tersum-info lists all methods, and TERSUM_PLUGINS adds your own on each host";
  throw Error(Code::InvalidArgument, "there is no method '" + name + "'" + advice);
}

// For what changes payloads: methods with rounds have none.
std::shared_ptr<const Compressor> with_payloads(std::shared_ptr<const Compressor> method) {
  if (method->traits().aggregation != Aggregation::Rounds) return method;
  throw Error(
      Code::InvalidArgument,
      method->spec() + " has rounds in place of payloads; remove '|', '+hadamard' and '+lossless'");
}

// The method with what changes its payloads: '|', '+hadamard' and '+lossless'.
std::shared_ptr<const Compressor> make_coder(const ParsedSpec& parsed, Decorators& decorators) {
  auto coder = make_method(parsed.method, parsed.values);
  if (parsed.quantiser) {
    coder =
        with_values(with_payloads(std::move(coder)),
                    with_payloads(make_method(parsed.quantiser->name, parsed.quantiser->values)));
  }
  if (const auto scale = decorators.take_text("hadamard", "none"))
    coder = with_rotation(with_payloads(std::move(coder)), *scale);
  if (decorators.take("lossless")) coder = with_lossless(with_payloads(std::move(coder)));
  return coder;
}

// What '+ef' and the decorators that belong to it ask for.
std::optional<FeedbackOptions> take_feedback(Decorators& decorators) {
  const auto feedback = decorators.take_text("ef", "");
  const auto decay = decorators.take_number("decay", 1, "+ef+decay=0.95");
  const auto momentum = decorators.take_number("momentum", 1, "+ef+momentum=0.9");
  if (!feedback && (decay || momentum)) {
    throw Error(Code::InvalidArgument,
                std::string(decay ? "'+decay' forgets" : "'+momentum' corrects") +
                    " what error feedback delays; add '+ef' to use it");
  }
  if (!feedback) return std::nullopt;
  const bool small = *feedback == "int8";
  if (!small && !feedback->empty())
    throw Error(Code::InvalidArgument,
                "ef=" + *feedback + " is unknown; there are '+ef' and '+ef=int8'");
  if (small && momentum)
    throw Error(Code::InvalidArgument, "'+ef=int8' takes no '+momentum'; take '+ef'");
  return FeedbackOptions{decay.value_or(1), momentum, small};
}

// The method with what remembers something.
std::shared_ptr<const Compressor> decorate(std::shared_ptr<const Compressor> method,
                                           Decorators& decorators) {
  const auto feedback = take_feedback(decorators);
  const bool changes = decorators.take("ef21");
  const auto warmup = decorators.take_count("warmup", "+warmup=100");
  decorators.finish();
  if (feedback && changes)
    throw Error(Code::InvalidArgument, "'+ef' and '+ef21' do the same job; remove one of them");
  if (feedback) method = with_feedback(std::move(method), *feedback);
  if (changes) method = with_changes(std::move(method));
  if (!warmup) return method;
  if (feedback && feedback->momentum.value_or(0) > 0)
    throw Error(Code::InvalidArgument,
                "'+warmup' has no momentum, which '+momentum' takes from the optimizer; take dgc, "
                "whose warm-up has it");
  return with_warmup(std::move(method), *warmup);
}

}  // namespace

void register_compressor(CompressorEntry entry) {
  const auto refuse = [&](const std::string& what) {
    throw Error(Code::InvalidArgument, "cannot register compressor '" + entry.name + "': " + what);
  };
  if (!is_name(entry.name)) refuse("a name has letters, digits and '_' only");
  if (entry.wire_id < wire_id::kFirstOutOfTree) {
    refuse("wire id " + std::to_string(entry.wire_id) + " is reserved; take 0x8000 to 0xffff");
  }
  if (!entry.make) refuse("it has no factory");
  Registry& all = registry();
  const std::lock_guard lock(all.mutex);
  for (const CompressorEntry& other : all.entries) {
    if (other.name == entry.name) refuse("the name is taken");
    if (other.wire_id == entry.wire_id) {
      refuse("wire id " + std::to_string(entry.wire_id) + " is taken by '" + other.name + "'");
    }
  }
  all.entries.push_back(std::move(entry));
}

std::vector<CompressorEntry> compressor_entries() {
  load_plugins_of_environment();
  Registry& all = registry();
  const std::lock_guard lock(all.mutex);
  return all.entries;
}

std::shared_ptr<const Compressor> make_compressor(std::string_view spec) {
  load_plugins_of_environment();  // Its error is not one of this spec.
  const std::string expanded = expand_preset(spec);
  try {
    ParsedSpec parsed = parse_spec(expanded);
    Decorators decorators(std::move(parsed.decorators));
    auto coder = make_coder(parsed, decorators);
    return decorate(std::move(coder), decorators);
  } catch (const Error& error) {
    throw Error(error.code(), "compressor " + quoted(spec) + ": " + error.status().message());
  }
}

}  // namespace tersum
