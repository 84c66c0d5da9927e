// The grammar of compressor specs: "method:key=value,...|method:...+decorator[=value]...".
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

namespace tersum::compressors {

/// A spec taken apart; nothing in it has been looked up yet.
struct ParsedSpec {
  struct Decorator {
    std::string name;
    std::optional<std::string> value;
  };
  struct Method {
    std::string name;
    std::map<std::string, std::string> values;
  };
  std::string method;
  std::map<std::string, std::string> values;
  /// What stands behind a '|': it codes the values that the method sends.
  std::optional<Method> quantiser;
  std::vector<Decorator> decorators;
};

/// Blanks around words do not count. Error InvalidArgument, naming the place, for bad syntax and for
/// a key given twice. The caller says whose spec it is: a compressor's, an optimizer's.
ParsedSpec parse_spec(std::string_view spec);

/// The decorators of a spec. Each is asked for by its name; then finish() refuses what nobody has asked
/// for. All errors are InvalidArgument.
class Decorators {
 public:
  /// Error if one is given twice.
  explicit Decorators(std::vector<ParsedSpec::Decorator> given);

  /// True if '+name' is there; error if it has a value.
  bool take(std::string_view name);
  /// The value of '+name=value', or `alone` for '+name'; nothing if it is not there.
  std::optional<std::string> take_text(std::string_view name, std::string_view alone);
  /// The same for a number from 0 to below `end`, which it must have. `example`: "+momentum=0.9".
  std::optional<double> take_number(std::string_view name, double end, std::string_view example);
  /// The same for a whole number.
  std::optional<std::uint64_t> take_count(std::string_view name, std::string_view example);
  void finish() const;

 private:
  std::optional<ParsedSpec::Decorator> find(std::string_view name);

  std::vector<ParsedSpec::Decorator> given_;
  std::vector<std::string> known_;
};

/// A spec with a name: "preset:small".
struct Preset {
  std::string_view name, spec;
  /// One line for tersum-info.
  std::string_view help;
};
/// bench/results/short_tasks.md shows how well each of them learns, with SGD and with Adam.
const std::vector<Preset>& presets();

/// What a training must have to learn with this method: "+ef". Empty: nothing.
std::string_view needs_of(std::string_view method);

/// The spec that "preset:name+decorator..." stands for; any other one as it is. Error
/// InvalidArgument if there is no such preset.
std::string expand_preset(std::string_view spec);

}  // namespace tersum::compressors
