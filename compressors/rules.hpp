// Which compressor a gradient gets.
#pragma once

#include <cstddef>
#include <memory>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "tersum/compressor.hpp"

namespace tersum::compressors {

/// Returns whether compressors take this type: fp32, bf16 and fp16.
bool compressible(DType dtype) noexcept;

/// Returns why only a gradient exchange can use `compressor`, as in "counts the steps of a warm-up".
/// It is empty for a method without state.
std::string state_of(const Compressor& compressor);

/// What `spec` stands for if Muon takes the gradient: another preset for those with too few bits, and
/// else nothing. It is in registry.cpp, beside the presets.
std::optional<std::string> preset_for_muon(std::string_view spec);

/// Returns a pattern for a rule that matches `name`, with '?' for what a rule or a shell's quotes
/// cannot hold.
std::string glob_for(std::string name);

/// The general setting, the rules by name and the size limit of one exchange. Immutable; any
/// thread.
class CompressorRules {
 public:
  /// `rules` is "glob=spec; glob=spec; ...": * is any text, ? any one character, the first rule
  /// that matches the whole name wins. All specs are parsed here: Error InvalidArgument names the
  /// rule and what is wrong with it.
  CompressorRules(std::string default_spec, std::string rules, std::size_t min_bytes);

  /// The compressor of gradient `key` of `count` elements: `explicit_spec` if given; else none for
  /// integer, bool and fp64 gradients and below the size limit; else the first rule that matches;
  /// else the general setting. Error InvalidArgument for an explicit spec that is wrong, or that
  /// would compress an integer, bool or fp64 gradient.
  std::shared_ptr<const Compressor> choose(std::string_view key, std::size_t count, DType dtype,
                                           const std::optional<std::string>& explicit_spec) const;

  /// That of the first rule that matches `key`, or null.
  std::shared_ptr<const Compressor> matching(std::string_view key) const;

  /// A sentence for each rule that matches none of `keys`, with the rule and the nearest key.
  std::vector<std::string> without_match(const std::vector<std::string>& keys) const;

  /// The rules that must come before these if Muon takes the gradients `keys`. Often none.
  std::string rules_for_muon(const std::vector<std::string>& keys) const;

  /// The rules with canonical specs: the same text for all spellings of the same rules.
  std::string rules() const;

 private:
  struct Rule {
    std::string glob;
    std::shared_ptr<const Compressor> compressor;
    std::optional<std::string> for_muon;
  };

  std::shared_ptr<const Compressor> none_;
  std::shared_ptr<const Compressor> default_;
  std::optional<std::string> default_for_muon_;
  std::vector<Rule> rules_;
  std::size_t min_bytes_;
};

}  // namespace tersum::compressors
