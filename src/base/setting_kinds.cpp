#include "src/base/setting_kinds.hpp"

#include <algorithm>
#include <boost/algorithm/string/erase.hpp>
#include <boost/algorithm/string/join.hpp>
#include <boost/spirit/home/x3.hpp>
#include <charconv>
#include <cmath>
#include <limits>
#include <type_traits>

#include "compressors/plugins.hpp"
#include "compressors/rules.hpp"
#include "compressors/text.hpp"
#include "src/base/algorithm.hpp"
#include "src/base/config.hpp"
#include "tersum/compressor.hpp"
#include "transport/control/launch.hpp"
#include "transport/emulated/link.hpp"

namespace tersum {
namespace {

namespace x3 = boost::spirit::x3;

static_assert(std::is_same_v<std::size_t, std::uint64_t>, "one member type serves both");

template <class... Cases>
struct Overloaded : Cases... {
  using Cases::operator()...;
};

template <class Integer>
bool parse_integer(const std::string& text, Integer& value) noexcept {
  const char* end = text.data() + text.size();
  Integer parsed = 0;
  const auto result = std::from_chars(text.data(), end, parsed);
  if (result.ec != std::errc{} || result.ptr != end) return false;
  value = parsed;
  return true;
}

bool is_number(SettingKind kind) noexcept {
  return kind == SettingKind::Integer || kind == SettingKind::Bytes ||
         kind == SettingKind::Milliseconds || kind == SettingKind::Microseconds;
}

std::int64_t number_of(const SettingRow& row, const Config& config) {
  constexpr std::int64_t kMaximum = std::numeric_limits<std::int64_t>::max();
  return std::visit(
      Overloaded{
          [&](int Config::*m) -> std::int64_t { return config.*m; },
          [&](std::uint64_t Config::*m) -> std::int64_t {
            return static_cast<std::int64_t>(std::min<std::uint64_t>(config.*m, kMaximum));
          },
          [&](std::string Config::*) -> std::int64_t { return 0; },
          [&](std::chrono::milliseconds Config::*m) -> std::int64_t { return (config.*m).count(); },
          [&](std::chrono::microseconds Config::*m) -> std::int64_t { return (config.*m).count(); },
      },
      row.member);
}

void check_host(const std::string& text) {
  boost::system::error_code is_a_name;
  const bool is_unspecified = boost::asio::ip::make_address(text, is_a_name).is_unspecified();
  const bool is_numeric = !text.empty() && text.find_first_not_of("0123456789.") == text.npos;
  if (is_a_name ? is_numeric : is_unspecified)
    throw Error(Code::InvalidArgument, "that is not the address of a host");
  if (is_a_name && text.find_first_of(":/[], ") != std::string::npos)
    throw Error(Code::InvalidArgument, "give one name or address, without a port");
}

/// Why a text that passed the common checks is still wrong for its kind; empty: it is fine.
std::string kind_problem(SettingKind kind, const std::string& text) {
  try {
    if (kind == SettingKind::Spec) (void)make_compressor(text);
    if (kind == SettingKind::Rules) (void)compressors::CompressorRules("none", text, 0);
    if (kind == SettingKind::Endpoint && !text.empty()) (void)transport::parse_endpoint(text);
    if (kind == SettingKind::Link && !text.empty()) (void)transport::parse_emulation(text, 0);
    if (kind == SettingKind::Ports) (void)transport::parse_port_range(text);
    if (kind == SettingKind::Host) check_host(text);
    if (kind == SettingKind::Rate && !text.empty()) (void)parse_rate(text);
    if (kind == SettingKind::Algorithm) (void)runtime::parse_algorithm(text, 0);
  } catch (const Error& error) {
    return error.status().message();
  }
  return {};
}

std::optional<std::string> text_problem(const SettingRow& row, const std::string& text) {
  if (row.kind == SettingKind::Choice) {
    if (std::find(row.choices.begin(), row.choices.end(), text) != row.choices.end()) {
      return std::nullopt;
    }
    const std::string nearest = compressors::nearest_word(text, row.choices);
    return bad_value_text(row, text, nearest.empty() ? "" : "did you mean " + nearest + "?");
  }
  const auto is_control = [](char c) { return static_cast<unsigned char>(c) < 0x20 || c == 0x7f; };
  if (std::any_of(text.begin(), text.end(), is_control)) {
    return bad_value_text(row, text, "it holds control characters");
  }
  const auto length = static_cast<std::int64_t>(text.size());
  if (length < row.minimum || length > row.maximum) {
    return bad_value_text(row, text, "it has " + std::to_string(length) + " characters");
  }
  const std::string reason = kind_problem(row.kind, text);
  if (!reason.empty()) return bad_value_text(row, text, reason);
  return std::nullopt;
}

/// Puts rules on one line. A line break separates two rules, as ';' does.
std::string rules_spelling(std::string_view text) {
  std::string rules;
  for (const std::string_view line : compressors::split(text, '\n')) {
    if (line.empty()) continue;
    if (!rules.empty()) rules += rules.ends_with(';') ? " " : "; ";
    rules += compressors::with_plain_blanks(line);
  }
  return rules;
}

std::string without_blanks(std::string_view text) {
  return boost::erase_all_copy(compressors::with_plain_blanks(text), " ");
}

enum class Measure : std::uint8_t { Count, Bytes, Time, Rate, Slowness };

struct Unit {
  Measure measure = Measure::Count;
  double factor = 1;  ///< in bytes or in microseconds
  std::string usual;  ///< of the parts of a link: the name that transport/emulated reads
};

x3::symbols<Unit> make_units() {
  x3::symbols<Unit> units;
  const auto add = [&](const std::string& prefix, std::initializer_list<const char*> endings,
                       const Unit& unit) {
    for (const char* const ending : endings) units.add(prefix + ending, unit);
  };
  add("", {"b", "byte", "bytes"}, {Measure::Bytes, 1, ""});
  double bytes = 1;
  for (const std::string prefix : {"k", "m", "g", "t"}) {
    bytes *= 1024;
    for (const std::string& binary : {prefix, prefix + "i"})
      add(binary, {"", "b", "byte", "bytes"}, {Measure::Bytes, bytes, ""});
    add(prefix, {"bit", "bits", "bit/s", "bits/s", "bit/sec", "bitps", "bps", "b/s"},
        {Measure::Rate, 1, prefix + "bit"});
  }
  add("", {"ns"}, {Measure::Time, 1e-3, "ns"});
  add("", {"us", "\xc2\xb5s", "\xce\xbcs"}, {Measure::Time, 1, "us"});  // the micro sign, and mu
  add("", {"ms"}, {Measure::Time, 1e3, "ms"});
  add("", {"s", "sec"}, {Measure::Time, 1e6, "s"});
  add("", {"min"}, {Measure::Time, 60e6, "min"});
  add("", {"h"}, {Measure::Time, 3600e6, "h"});
  add("", {"x"}, {Measure::Slowness, 1, "x"});
  return units;
}

struct Quantity {
  double number = 0;
  Unit unit;
};

/// Reads a number with or without a unit, as in "1.5 MB". CLI11's AsNumberWithUnit would round the
/// result to six digits, follow the locale, and refuse "Gb/s".
std::optional<Quantity> quantity_of(std::string_view text) {
  static const auto& units = *new x3::symbols<Unit>(make_units());  // never destroyed, as the table
  const std::string plain = compressors::with_plain_blanks(text);
  const std::string lower = compressors::lower_case(plain);
  Quantity read;
  const auto number = x3::double_[([&](auto& found) { read.number = x3::_attr(found); })];
  const auto unit = units[([&](auto& found) { read.unit = x3::_attr(found); })];
  auto at = lower.begin();
  if (!x3::phrase_parse(at, lower.end(), number >> -unit >> x3::eoi, x3::lit(' ')))
    return std::nullopt;
  // Only a capital tells "MB/s" from "Mb/s". It means bytes, and such a rate is refused.
  const bool counts_bytes = plain.find("B/") != plain.npos || plain.find("Bps") != plain.npos;
  return std::isfinite(read.number) && !counts_bytes ? std::optional(read) : std::nullopt;
}

constexpr double kLargestExact = 0x1p53;  // Up to here a double holds every integer.

/// Returns how many of a row's own units one `unit` is, or 0 if the row does not take it.
double units_in(SettingKind kind, const Unit& unit) {
  if (unit.measure == Measure::Count) return 1;
  if (unit.measure != Measure::Time) return 0;
  if (kind == SettingKind::Milliseconds) return unit.factor / 1e3;
  return kind == SettingKind::Microseconds ? unit.factor : 0;
}

std::string number_spelling(const SettingRow& row, const std::string& text) {
  const std::int64_t usual = number_of(row, Config{});
  const std::string word = compressors::lower_case(text);
  const bool is_seed = row.kind == SettingKind::Unsigned;
  if (word == "auto" && usual <= 0 && !is_seed) return {};
  // Where the default is positive and 0 is allowed, 0 turns something off.
  if (word != "0" && !switch_of(word).value_or(true) && usual > 0 && row.minimum == 0) return "0";
  if (row.kind == SettingKind::Bytes) {
    std::uint64_t bytes = 0;
    return parse_bytes(text, bytes) ? format_bytes(bytes) : text;
  }
  const auto quantity = quantity_of(word);
  const double units = quantity ? units_in(row.kind, quantity->unit) : 0;
  if (!quantity || units == 0) return text;
  const double count = quantity->number * units;
  if (std::abs(count) >= kLargestExact || std::abs(count - std::round(count)) > 1e-6) return text;
  return std::to_string(std::llround(count));
}

std::string choice_spelling(const SettingRow& row, const std::string& text) {
  const auto has = [&](std::string_view choice) { return std::ranges::count(row.choices, choice); };
  std::string word = compressors::lower_case(text);
  if (has(word) > 0) return word;
  // These are the levels of Horovod, NCCL and Python.
  if (word == "warning" && has("warn") > 0) return "warn";
  if ((word == "fatal" || word == "critical") && has("error") > 0) return "error";
  const std::optional<bool> is_on = switch_of(word);
  std::string off = has("off") > 0 ? "off" : "none";
  if (!is_on || has(off) == 0) return text;
  if (!*is_on) return off;
  if (has("info") > 0) return "info";
  return row.choices.front() == off ? row.choices.back() : row.choices.front();
}

/// Returns a rate, a delay or a slowness as transport/emulated reads it: "10gbit" for "10 Gb/s".
std::string link_part_spelling(std::string_view part) {
  const auto quantity = quantity_of(part);
  if (!quantity || quantity->unit.usual.empty()) return std::string(part);
  return compressors::number_text(quantity->number) + quantity->unit.usual;
}

std::string link_spelling(std::string_view text) {
  std::string spelt;
  while (!text.empty()) {
    const std::size_t end = std::min(text.find_first_of(";=,"), text.size());
    spelt += link_part_spelling(compressors::trim(text.substr(0, end)));
    spelt += text.substr(end, 1);
    text.remove_prefix(std::min(end + 1, text.size()));
  }
  return spelt;
}

}  // namespace

std::optional<bool> switch_of(std::string_view text) {
  const std::string word = compressors::lower_case(text);
  for (const std::string_view on : {"1", "on", "true", "yes", "y", "enable", "enabled"})
    if (word == on) return true;
  for (const std::string_view off : {"0", "off", "false", "no", "n", "none", "disable", "disabled"})
    if (word == off) return false;
  return std::nullopt;
}

std::int64_t setting_number(const std::string& variable, const std::string& text) {
  if (const SettingRow* const row = find_setting(variable)) {
    if (is_number(row->kind)) return number_of(*row, config_from({{variable, text}}));
    throw Error(Code::InvalidArgument, variable + " is no count, size or time");
  }
  const std::string_view word = compressors::unquoted(text);
  if (const auto is_on = switch_of(word.empty() ? "0" : word)) return *is_on ? 1 : 0;
  throw Error(Code::InvalidArgument, refusal_text(variable, word, "use 1 or 0"));
}

std::string spec_spelling(const std::string& text) {
  std::string plain = compressors::with_plain_blanks(text);
  std::string lower = compressors::lower_case(plain);
  try {
    if (lower != plain && make_compressor(lower)->spec() == make_compressor(plain)->spec())
      return lower;
  } catch (const Error&) {  // NOLINT(bugprone-empty-catch): whoever uses the spec reports it
  }
  return plain;
}

std::string spelling_of(const SettingRow& row, const std::string& typed) {
  if (row.kind == SettingKind::Secret) {
    // A secret of spaces alone must not turn into no secret.
    const bool is_spaces = typed.find_first_not_of(' ') == std::string::npos;
    return is_spaces ? typed : std::string(compressors::trim(typed));
  }
  std::string text(compressors::unquoted(typed));
  if (text.empty()) return text;
  const bool is_off = !switch_of(text).value_or(true);
  switch (row.kind) {
    case SettingKind::Choice:
      return choice_spelling(row, text);
    case SettingKind::Link:
    case SettingKind::Rate:
      return is_off ? "" : link_spelling(text);
    case SettingKind::Directory:
      return is_off ? "" : text;
    case SettingKind::Spec:
      return is_off ? "none" : spec_spelling(text);
    case SettingKind::Rules:
      return is_off ? "" : rules_spelling(text);
    case SettingKind::Algorithm:
      return compressors::lower_case(without_blanks(text));
    case SettingKind::Ports: {
      const auto ends = compressors::split(text, '-');
      return ends.size() == 2 ? std::string(ends[0]) + "-" + std::string(ends[1]) : text;
    }
    default:
      return is_number(row.kind) || row.kind == SettingKind::Unsigned ? number_spelling(row, text)
                                                                      : text;
  }
}

std::string_view to_string(SettingKind kind) noexcept {
  switch (kind) {
    case SettingKind::Integer:
    case SettingKind::Unsigned:
      return "integer";
    case SettingKind::Bytes:
      return "bytes";
    case SettingKind::Milliseconds:
      return "milliseconds";
    case SettingKind::Microseconds:
      return "microseconds";
    case SettingKind::Choice:
      return "choice";
    case SettingKind::Text:
    case SettingKind::Directory:
    case SettingKind::Secret:
      return "text";
    case SettingKind::Plugins:
      return "files";
    case SettingKind::Endpoint:
      return "endpoint";
    case SettingKind::Link:
      return "link";
    case SettingKind::Ports:
      return "ports";
    case SettingKind::Host:
      return "host";
    case SettingKind::Rate:
      return "rate";
    case SettingKind::Algorithm:
      return "algorithm";
    case SettingKind::Spec:
      return "spec";
    case SettingKind::Rules:
      return "rules";
  }
  return "unknown";
}

std::string allowed_text(const SettingRow& row) {
  switch (row.kind) {
    case SettingKind::Choice:
      return boost::join(row.choices, ", ");
    case SettingKind::Unsigned:
      return "0 to " + std::to_string(std::numeric_limits<std::uint64_t>::max());
    case SettingKind::Bytes:
      return format_bytes(static_cast<std::uint64_t>(row.minimum)) + " to " +
             format_bytes(static_cast<std::uint64_t>(row.maximum)) + " (suffixes K, M, G, T)";
    case SettingKind::Endpoint:
      return "host:port or [address]:port";
    case SettingKind::Link:
      return "rates, delays, slow ranks: 1gbit,50us; 3=100mbit,4x";
    case SettingKind::Ports:
      return "first-last";
    case SettingKind::Host:
      return "a name, an IPv4 or an IPv6 address";
    case SettingKind::Rate:
      return "1kbit to 1000gbit";
    case SettingKind::Algorithm:
      return "auto, direct, oneshot, twoshot, byhost, ring, halving, doubling, or by size: "
             "64K:oneshot,twoshot";
    case SettingKind::Spec:
      return "method:key=value,...+decorator";
    case SettingKind::Rules:
      return "pattern=spec; pattern=spec; ...";
    case SettingKind::Plugins:
      return "libone.so:libtwo.so";
    case SettingKind::Text:
    case SettingKind::Directory:
    case SettingKind::Secret:
      return (row.minimum > 0 ? std::to_string(row.minimum) + " to " : "up to ") +
             std::to_string(row.maximum) + " characters, no control characters";
    default:
      return std::to_string(row.minimum) + " to " + std::to_string(row.maximum);
  }
}

std::string value_text(const SettingRow& row, const Config& config) {
  if (row.kind == SettingKind::Plugins) return {};
  if (row.kind == SettingKind::Bytes) {
    return format_bytes(config.*std::get<std::uint64_t Config::*>(row.member));
  }
  if (row.kind == SettingKind::Unsigned) {
    return std::to_string(config.*std::get<std::uint64_t Config::*>(row.member));
  }
  if (is_number(row.kind)) return std::to_string(number_of(row, config));
  return config.*std::get<std::string Config::*>(row.member);
}

std::string agreed_text(const SettingRow& row, const Config& config) {
  // Hosts may keep their plug-ins in different places.
  if (row.kind == SettingKind::Plugins) return compressors::methods_of_plugins();
  const std::string text = value_text(row, config);
  if (!kind_problem(row.kind, text).empty()) return text;
  if (row.kind == SettingKind::Spec) return make_compressor(text)->spec();
  if (row.kind == SettingKind::Rules) return compressors::CompressorRules("none", text, 0).rules();
  return text;
}

bool read_value(const SettingRow& row, const std::string& text, Config& config) {
  if (row.kind == SettingKind::Plugins) return true;
  if (row.kind == SettingKind::Bytes) {
    return parse_bytes(text, config.*std::get<std::uint64_t Config::*>(row.member));
  }
  const auto read_duration = [&](auto member) {
    std::int64_t count = 0;
    if (!parse_integer(text, count)) return false;
    config.*member = std::decay_t<decltype(config.*member)>(count);
    return true;
  };
  return std::visit(Overloaded{
                        [&](int Config::*m) { return parse_integer(text, config.*m); },
                        [&](std::uint64_t Config::*m) { return parse_integer(text, config.*m); },
                        [&](std::string Config::*m) {
                          config.*m = text;
                          return true;
                        },
                        [&](std::chrono::milliseconds Config::*m) { return read_duration(m); },
                        [&](std::chrono::microseconds Config::*m) { return read_duration(m); },
                    },
                    row.member);
}

std::optional<std::string> value_problem(const SettingRow& row, const Config& config) {
  if (row.kind == SettingKind::Unsigned || row.kind == SettingKind::Plugins) return std::nullopt;
  if (!is_number(row.kind)) {
    return text_problem(row, config.*std::get<std::string Config::*>(row.member));
  }
  const std::int64_t number = number_of(row, config);
  if (number >= row.minimum && number <= row.maximum) return std::nullopt;
  return bad_value_text(row, value_text(row, config));
}

std::string refusal_text(std::string_view variable, std::string_view text,
                         const std::string& reason) {
  constexpr std::string_view kHex = "0123456789abcdef";
  std::string shown;
  for (const char c : text) {
    const auto byte = static_cast<unsigned char>(c);
    if (byte >= 0x20 && byte < 0x7f)
      shown += c;
    else
      shown += {'\\', 'x', kHex[byte / 16U], kHex[byte % 16U]};
  }
  return std::string(variable) + ": \"" + shown + "\" is not allowed" +
         (reason.empty() ? "" : " (" + reason + ")");
}

std::string bad_value_text(const SettingRow& row, const std::string& text,
                           const std::string& reason) {
  // Before a list of words, the name of the kind would read as one of them.
  const bool lists_words = row.kind == SettingKind::Choice || row.kind == SettingKind::Algorithm;
  const std::string kind = lists_words ? "" : std::string(to_string(row.kind)) + ", ";
  return refusal_text(row.variable, row.kind == SettingKind::Secret ? "***" : text, reason) +
         "; allowed: " + kind + allowed_text(row);
}

double parse_rate(const std::string& text) {
  const auto quantity = quantity_of(text);
  if (!quantity || quantity->unit.measure != Measure::Rate)
    throw Error(Code::InvalidArgument, "write it in bits a second, as 500mbit or 2gbit");
  return transport::parse_link(link_part_spelling(text)).bytes_per_second;
}

bool parse_bytes(const std::string& text, std::uint64_t& bytes) noexcept try {
  if (parse_integer(text, bytes)) return true;
  const auto quantity = quantity_of(text);
  if (!quantity || quantity->number < 0) return false;
  const Unit& unit = quantity->unit;
  if (unit.measure != Measure::Bytes && unit.measure != Measure::Count) return false;
  const double count = quantity->number * unit.factor;
  if (count > kLargestExact || (unit.factor == 1 && count != std::round(count))) return false;
  if (count > 0 && count < 1) return false;  // 0 often means something else
  bytes = static_cast<std::uint64_t>(std::llround(count));
  return true;
} catch (const std::bad_alloc&) {
  return false;
}

std::string format_bytes(std::uint64_t bytes) {
  std::size_t unit = 0;
  while (bytes != 0 && bytes % 1024 == 0 && unit < 4) {
    bytes /= 1024;
    ++unit;
  }
  const std::string number = std::to_string(bytes);
  return unit == 0 ? number : number + "KMGT"[unit - 1];
}

}  // namespace tersum
