#include "compressors/rules.hpp"

#include <algorithm>

#include "compressors/text.hpp"

namespace tersum::compressors {
namespace {

[[noreturn]] void refuse_rule(std::size_t number, std::string_view rule, const std::string& what) {
  throw Error(Code::InvalidArgument, "compressor rule " + std::to_string(number) + " '" +
                                         std::string(rule) + "': " + what);
}

}  // namespace

bool compressible(DType dtype) noexcept {
  return dtype == DType::Float16 || dtype == DType::BFloat16 || dtype == DType::Float32;
}

std::string state_of(const Compressor& compressor) {
  const CompressorTraits& traits = compressor.traits();
  if (traits.aggregation == Aggregation::Rounds) return "needs several rounds between all ranks";
  if (traits.dense_steps > 0) return "counts the steps of a warm-up";
  const auto reducer = compressor.reducer();
  if (compressor.make_state(1) != nullptr || (reducer && reducer->make_state(1) != nullptr))
    return "keeps error feedback from step to step";
  return {};
}

std::string glob_for(std::string name) {
  std::ranges::replace_if(name, [](char c) { return std::string_view(";= *'").contains(c); }, '?');
  return name;
}

CompressorRules::CompressorRules(std::string default_spec, std::string rules, std::size_t min_bytes)
    : none_(make_compressor("none")),
      default_(make_compressor(default_spec)),
      default_for_muon_(preset_for_muon(default_spec)),
      min_bytes_(min_bytes) {
  constexpr std::size_t kLongest = std::size_t{16} << 20;
  if (rules.size() > kLongest)
    throw Error(Code::InvalidArgument,
                "the compressor rules have " + std::to_string(rules.size()) +
                    " bytes, and the limit is 16 MiB; use patterns with '*'");
  std::ranges::replace(rules, '\n', ';');
  std::size_t number = 0;
  for (const std::string_view rule : split(rules, ';')) {
    if (rule.empty()) continue;  // a trailing ';' is fine
    ++number;
    const std::size_t equals = rule.find('=');
    const std::string glob(trim(rule.substr(0, equals)));
    if (equals == std::string_view::npos || glob.empty()) {
      refuse_rule(number, rule, "write name=compressor, as in '*.bias=none'");
    }
    try {
      const std::string_view spec = trim(rule.substr(equals + 1));
      rules_.push_back({glob, make_compressor(spec), preset_for_muon(spec)});
    } catch (const Error& error) {
      refuse_rule(number, rule, error.status().message());
    }
  }
}

std::shared_ptr<const Compressor> CompressorRules::choose(
    std::string_view key, std::size_t count, DType dtype,
    const std::optional<std::string>& explicit_spec) const {
  if (explicit_spec) {
    std::shared_ptr<const Compressor> chosen;
    try {
      chosen = make_compressor(*explicit_spec);
    } catch (const Error& error) {
      throw Error(error.code(), "gradient '" + std::string(key) + "': " + error.status().message());
    }
    if (!compressible(dtype) && chosen->spec() != none_->spec()) {
      throw Error(Code::InvalidArgument, "gradient '" + std::string(key) + "' is " +
                                             std::string(to_string(dtype)) +
                                             " and cannot be compressed with '" + *explicit_spec +
                                             "'; use 'none', or make it fp32, fp16 or bf16");
    }
    return chosen;
  }
  if (!compressible(dtype) || count * element_bytes(dtype) < min_bytes_) return none_;
  const auto ruled = matching(key);
  return ruled ? ruled : default_;
}

std::shared_ptr<const Compressor> CompressorRules::matching(std::string_view key) const {
  for (const Rule& rule : rules_) {
    if (glob_match(rule.glob, key)) return rule.compressor;
  }
  return nullptr;
}

std::vector<std::string> CompressorRules::without_match(
    const std::vector<std::string>& keys) const {
  std::vector<std::string> notes;
  for (const Rule& rule : rules_)
    if (std::ranges::none_of(keys, [&](const auto& key) { return glob_match(rule.glob, key); }))
      notes.push_back("the compressor rule '" + rule.glob + "=" + rule.compressor->spec() +
                      "' matches no gradient of this exchange" + suggestion(rule.glob, keys));
  return notes;
}

std::string CompressorRules::rules_for_muon(const std::vector<std::string>& keys) const {
  std::string text;
  for (const std::string& key : keys) {
    const auto rule =
        std::ranges::find_if(rules_, [&](const Rule& one) { return glob_match(one.glob, key); });
    const auto& spec = rule == rules_.end() ? default_for_muon_ : rule->for_muon;
    if (!spec) continue;
    text += glob_for(key) + "=" + *spec + ";";
  }
  return text;
}

std::string CompressorRules::rules() const {
  std::string text;
  for (const Rule& rule : rules_) {
    text += (text.empty() ? "" : "; ") + rule.glob + "=" + rule.compressor->spec();
  }
  return text;
}

}  // namespace tersum::compressors
