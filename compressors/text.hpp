// Small text helpers of the spec grammar and its error messages.
#pragma once

#include <string>
#include <string_view>
#include <vector>

namespace tersum::compressors {

/// `text` without blanks at both ends. Tabs, line ends, no-break spaces and the other invisible
/// characters that editors and web pages leave behind count as blanks.
std::string_view trim(std::string_view text) noexcept;

/// The same, and without quotes around it, which files of variables do not always remove.
std::string_view unquoted(std::string_view text) noexcept;

/// `text` with a plain space in place of each blank.
std::string with_plain_blanks(std::string_view text);

/// `text` with its ASCII letters in lower case.
std::string lower_case(std::string_view text);

/// The pieces of `text` between `separator`s, trimmed; one piece more than there are separators.
std::vector<std::string_view> split(std::string_view text, char separator);

/// The word of `words` that `word` is a typo of. Case, '-' and '_' do not count. Empty if no word
/// is near, or if two are equally near.
std::string nearest_word(std::string_view word, const std::vector<std::string>& words);

/// " (did you mean 'x'?)", or "" without a nearest_word(): the end of an error message.
std::string suggestion(std::string_view word, const std::vector<std::string>& words);

/// 'text' in single quotes.
std::string quoted(std::string_view text);

/// The shortest decimal text that reads back as `value`.
std::string number_text(double value);

/// True if `pattern` with * (any text) and ? (any one character) matches all of `text`.
/// Brackets stand for themselves, as in the name "layer[0]" of a shard.
bool glob_match(std::string_view pattern, std::string_view text) noexcept;

}  // namespace tersum::compressors
