#include "compressors/spec.hpp"

#include <algorithm>
#include <charconv>

#include "compressors/text.hpp"
#include "tersum/error.hpp"

namespace tersum::compressors {
namespace {

[[noreturn]] void refuse_syntax(const std::string& what) {
  throw Error(Code::InvalidArgument, what);
}

ParsedSpec::Method parse_method(std::string_view text) {
  const std::size_t colon = text.find(':');
  ParsedSpec::Method method{std::string(trim(text.substr(0, colon))), {}};
  if (method.name.empty()) {
    refuse_syntax("there is no method name; write method:key=value,...+decorator");
  }
  if (colon == std::string_view::npos) return method;
  for (const std::string_view pair : split(text.substr(colon + 1), ',')) {
    const std::size_t equals = pair.find('=');
    const std::string key(trim(pair.substr(0, equals)));
    if (equals == std::string_view::npos || key.empty()) {
      refuse_syntax(quoted(pair) + " is not key=value");
    }
    const std::string value(trim(pair.substr(equals + 1)));
    if (value.empty()) refuse_syntax(quoted(key + "=") + " has no value");
    if (!method.values.emplace(key, value).second) refuse_syntax(quoted(key) + " is given twice");
  }
  return method;
}

ParsedSpec::Decorator parse_decorator(std::string_view text) {
  const std::size_t equals = text.find('=');
  ParsedSpec::Decorator decorator{lower_case(trim(text.substr(0, equals))), std::nullopt};
  if (decorator.name.empty()) refuse_syntax("there is no decorator name after a '+'");
  if (equals != std::string_view::npos) decorator.value = lower_case(trim(text.substr(equals + 1)));
  return decorator;
}

template <class T>
std::optional<T> read(const std::string& text) {
  T value{};
  const char* const end = text.data() + text.size();
  const auto result = std::from_chars(text.data(), end, value);
  if (result.ec != std::errc() || result.ptr != end) return std::nullopt;
  return value;
}

[[noreturn]] void refuse_number(std::string_view name, const std::string& text,
                                const std::string& wanted, std::string_view example) {
  throw Error(Code::InvalidArgument, "'+" + std::string(name) + (text.empty() ? "" : "=") + text +
                                         "' needs " + wanted + ", as in '" + std::string(example) +
                                         "'");
}

}  // namespace

ParsedSpec parse_spec(std::string_view spec) {
  constexpr std::size_t kLongest = 4096;
  if (spec.size() > kLongest)
    refuse_syntax("it has " + std::to_string(spec.size()) + " characters, and the limit is 4096");
  ParsedSpec parsed;
  const auto pieces = split(spec, '+');
  const auto methods = split(pieces[0], '|');
  if (methods.size() > 2) refuse_syntax("there is more than one '|'");
  ParsedSpec::Method first = parse_method(methods[0]);
  parsed.method = std::move(first.name);
  parsed.values = std::move(first.values);
  if (methods.size() == 2) parsed.quantiser = parse_method(methods[1]);
  for (std::size_t i = 1; i < pieces.size(); ++i) {
    parsed.decorators.push_back(parse_decorator(pieces[i]));
  }
  return parsed;
}

Decorators::Decorators(std::vector<ParsedSpec::Decorator> given) : given_(std::move(given)) {
  for (std::size_t i = 0; i < given_.size(); ++i)
    for (std::size_t j = 0; j < i; ++j)
      if (given_[i].name == given_[j].name)
        throw Error(Code::InvalidArgument, "decorator '+" + given_[i].name + "' is given twice");
}

std::optional<ParsedSpec::Decorator> Decorators::find(std::string_view name) {
  known_.emplace_back(name);
  for (const ParsedSpec::Decorator& one : given_)
    if (one.name == name) return one;
  return std::nullopt;
}

bool Decorators::take(std::string_view name) {
  const auto found = find(name);
  if (found && found->value)
    throw Error(Code::InvalidArgument,
                "decorator '+" + found->name + "' takes no value; remove '=" + *found->value + "'");
  return found.has_value();
}

std::optional<std::string> Decorators::take_text(std::string_view name, std::string_view alone) {
  const auto found = find(name);
  if (!found) return std::nullopt;
  return found->value.value_or(std::string(alone));
}

std::optional<double> Decorators::take_number(std::string_view name, double end,
                                              std::string_view example) {
  const auto text = take_text(name, "");
  if (!text) return std::nullopt;
  if (const auto value = read<double>(*text); value && *value >= 0 && *value < end) return value;
  refuse_number(name, *text, "a number from 0 to below " + number_text(end), example);
}

std::optional<std::uint64_t> Decorators::take_count(std::string_view name,
                                                    std::string_view example) {
  const auto text = take_text(name, "");
  if (!text) return std::nullopt;
  if (const auto value = read<std::uint64_t>(*text)) return value;
  refuse_number(name, *text, "a whole number", example);
}

void Decorators::finish() const {
  std::string list;
  for (const std::string& name : known_) list += (list.empty() ? "+" : ", +") + name;
  for (const ParsedSpec::Decorator& one : given_)
    if (std::find(known_.begin(), known_.end(), one.name) == known_.end())
      throw Error(Code::InvalidArgument, "there is no decorator '+" + one.name + "'" +
                                             suggestion(one.name, known_) + "; there are " + list);
}

}  // namespace tersum::compressors
