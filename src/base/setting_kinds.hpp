// What kinds of settings there are: how each is read, written and checked. The table itself is in
// config.cpp, and setting_names.cpp finds the row that a misspelt name means.
#pragma once

#include <chrono>
#include <cstdint>
#include <map>
#include <optional>
#include <string>
#include <string_view>
#include <variant>
#include <vector>

#include "tersum/config.hpp"

namespace tersum {

enum class SettingKind {
  Integer,
  Unsigned,  ///< any 64-bit value.
  Bytes,
  Milliseconds,
  Microseconds,
  Choice,
  Text,       ///< one line.
  Directory,  ///< for output, or a word for off.
  Secret,     ///< text that is never shown.
  Endpoint,   ///< host:port.
  Link,       ///< rate and delay of an emulated network.
  Ports,      ///< a range of them.
  Host,       ///< a name or an address.
  Rate,       ///< of a network.
  Algorithm,  ///< of all-reduces, by size.
  Spec,       ///< of a compressor.
  Rules,      ///< compressors by name of the gradient.
  Plugins,    ///< shared libraries. They belong to the process, so Config has no member for them.
};

using SettingMember =
    std::variant<int Config::*, std::uint64_t Config::*, std::string Config::*,
                 std::chrono::milliseconds Config::*, std::chrono::microseconds Config::*>;

/// One row of the table: all that is known of a setting.
struct SettingRow {
  std::string_view variable;
  SettingKind kind = SettingKind::Text;
  SettingMember member;
  bool must_agree = false;
  std::int64_t minimum = 0;  ///< of numbers; of texts: shortest length
  std::int64_t maximum = 0;  ///< of numbers; of texts: longest length
  std::vector<std::string> choices;
  std::string_view help;
};

/// Name of a kind, for people: "milliseconds".
std::string_view to_string(SettingKind kind) noexcept;

/// Range or choices, for people: "1 to 86400000".
std::string allowed_text(const SettingRow& row);

/// The value of `row` in `config`, as it would be written in the environment (the secret too).
std::string value_text(const SettingRow& row, const Config& config);

/// The same in one spelling for all values that mean the same, for comparing: specs have all their
/// parameters. A value that is not allowed stays as it is.
std::string agreed_text(const SettingRow& row, const Config& config);

/// Returns the number that `text` gives a variable, as tersum_setting_number() describes it.
/// Error InvalidArgument if the value is not allowed.
std::int64_t setting_number(const std::string& variable, const std::string& text);

/// Returns whether a word such as 1, on, No or none turns something on, or nullopt for other words.
std::optional<bool> switch_of(std::string_view text);

/// Returns a valid spec in lower case, unless a method from outside needs its capitals.
std::string spec_spelling(const std::string& text);

/// Returns the usual spelling of what a user has typed: "info" for " INFO\r", "1536K" for "1.5mb".
/// It is empty if the default applies. What cannot be read is only trimmed.
std::string spelling_of(const SettingRow& row, const std::string& typed);

/// Sets the member of `row` from a result of spelling_of(). False, and nothing is changed, if it
/// cannot be read.
bool read_value(const SettingRow& row, const std::string& text, Config& config);

/// What is wrong with the value of `row` in `config`, or nullopt. Never names the secret's value.
std::optional<std::string> value_problem(const SettingRow& row, const Config& config);

/// The message for a value that cannot be read or is not allowed.
std::string bad_value_text(const SettingRow& row, const std::string& text,
                           const std::string& reason = {});

/// Returns the beginning of that message, in which invisible characters are written out.
std::string refusal_text(std::string_view variable, std::string_view text,
                         const std::string& reason);

/// Returns the row of a variable, or null.
const SettingRow* find_setting(std::string_view variable);

/// Returns the variable among `known` that a user has meant by another name, or "" if that is not
/// clear. It knows typos, other units, and other endings of a word.
std::string meant_variable(std::string_view variable, const std::vector<std::string>& known);

/// Returns the error for a name that is unknown but close to a known one, and else "".
std::string misspelling_text(const std::string& variable, std::string_view value);

/// Returns a warning for each variable whose name is close to none that Tersum knows.
std::vector<std::string> warnings_of_unknown(const std::map<std::string, std::string>& environment);

/// Logs these warnings on the first rank of each host, once in a process.
void warn_of_unknown(const std::map<std::string, std::string>& environment, const Config& config);

/// Error InvalidArgument unless a program can set a variable of this name.
void require_known(const std::string& variable);

}  // namespace tersum
