#include "src/tools/input/host_list.hpp"

#include <algorithm>
#include <array>
#include <boost/asio/ip/address.hpp>
#include <cctype>
#include <charconv>
#include <optional>
#include <sstream>
#include <utility>

#include "compressors/text.hpp"
#include "src/tools/input/text_file.hpp"
#include "tersum/error.hpp"

namespace tersum::tools {
namespace {

constexpr std::size_t kMostHostfileMiB = 1, kLongestName = 255;

constexpr auto kSlotWords = std::to_array<std::string_view>({"slots", "count", "cpu"});
constexpr auto kMostSlotWords = std::to_array<std::string_view>(
    {"max_slots", "slots_max", "max_count", "count_max", "max_cpu", "cpu_max"});
constexpr auto kUserWords = std::to_array<std::string_view>({"username", "user_name"});

/// One host and its words.
class Entry {
 public:
  /// `place` begins the errors.
  Entry(std::string_view text, std::string place)
      : text_(compressors::with_plain_blanks(text)), place_(std::move(place)) {
    if (text_.contains(',')) refuse("give each host a line, without commas");
    std::istringstream words(text_);
    std::string first;
    words >> first;
    for (std::string word; std::getline(words >> std::ws, word, '=');) {
      std::string value;
      words >> value;
      take_word(compressors::trim(word), value);
    }
    take_host(first);
  }

  ListedHost host() const {
    if (slots_ && most_slots_ && *slots_ > *most_slots_) refuse("it has more slots than max_slots");
    return {user_ ? *user_ + "@" + name_ : name_, slots_.value_or(most_slots_.value_or(1))};
  }

 private:
  [[noreturn]] void refuse(const std::string& why) const {
    throw Error(
        Code::InvalidArgument,
        place_ + "'" + excerpt(text_) + "' is neither HOST:SLOTS nor 'HOST slots=SLOTS': " + why);
  }

  void take_number(std::optional<int>& number, std::string_view text) const {
    if (number) refuse("it gives its slots twice");
    int value = 0;
    const auto [end, code] = std::from_chars(text.data(), text.data() + text.size(), value);
    if (code != std::errc() || end != text.data() + text.size() || value < 0)
      refuse("'" + excerpt(text) + "' is no number of slots");
    number = value;
  }

  void take_user(std::string_view user) {
    if (user_) refuse("it names two users");
    require_name(user, "user", "@\\$");
    user_ = user;
  }

  void take_word(std::string_view word, std::string_view value) {
    std::string key = compressors::lower_case(word);
    std::ranges::replace(key, '-', '_');
    if (std::ranges::count(kSlotWords, key) > 0) {
      take_number(slots_, value);
    } else if (std::ranges::count(kMostSlotWords, key) > 0) {
      take_number(most_slots_, value);
    } else if (std::ranges::count(kUserWords, key) > 0) {
      take_user(value);
    } else if (key == "port") {
      refuse("give the port with --ssh-port, or in ~/.ssh/config");
    } else {
      refuse("'" + excerpt(word) + "' is none of the words slots=, max_slots= and username=");
    }
  }

  /// Reads "[USER@]HOST[:SLOTS]". An address of IPv6 needs no brackets if a word gives the slots.
  void take_host(std::string_view host) {
    if (host.starts_with('^')) refuse("'^' excludes no host here, so delete that host's entries");
    if (host.starts_with('+')) refuse("give the host's name in place of its relative position");
    if (const std::size_t at = host.rfind('@'); at != std::string_view::npos) {
      take_user(host.substr(0, at));
      host.remove_prefix(at + 1);
    }
    const bool is_bare_address = !host.starts_with('[') && std::ranges::count(host, ':') > 1;
    if (is_bare_address && !slots_ && !most_slots_)
      refuse("put an IPv6 address in brackets, as in [fd00::1]:4");
    const std::size_t colon = host.rfind(':');
    if (!is_bare_address && colon != std::string_view::npos && !host.ends_with(']')) {
      take_number(slots_, host.substr(colon + 1));
      host = host.substr(0, colon);
    }
    if (host.starts_with('[') && host.ends_with(']')) host = host.substr(1, host.size() - 2);
    name_ = host;
    boost::system::error_code is_no_address;
    (void)boost::asio::ip::make_address(name_, is_no_address);
    require_name(name_, "host", is_no_address ? "+/" : ":%");
  }

  /// ssh would take a name that begins with '-' for an option.
  void require_name(std::string_view name, const std::string& kind, std::string marks) const {
    marks += "._-";
    const auto fits = [&](char c) {
      return std::isalnum(static_cast<unsigned char>(c)) != 0 || marks.contains(c);
    };
    if (name.empty() || name.size() > kLongestName || name.starts_with('-') ||
        !std::ranges::all_of(name, fits))
      refuse("'" + excerpt(name) + "' is no " + kind + " name, which has up to 255 ASCII " +
             "letters, digits, dots and dashes");
  }

  std::string text_, place_, name_;
  std::optional<std::string> user_;
  std::optional<int> slots_, most_slots_;
};

/// The text between comments and line ends, with the number of its line.
struct Piece {
  std::string_view text;
  std::ptrdiff_t line;
};

std::string place_of(const std::string& path, std::ptrdiff_t line) {
  return path + ", line " + std::to_string(line) + ": ";
}

/// As in Open MPI, every comment ends an entry, and no comment begins inside another.
std::vector<Piece> without_comments(std::string_view text, const std::string& path) {
  std::vector<Piece> pieces;
  for (std::ptrdiff_t line = 1; !text.empty();) {
    const auto ends_entry = [](std::string_view rest) {
      return rest.empty() || rest.starts_with('\n') || rest.starts_with('#') ||
             rest.starts_with("//") || rest.starts_with("/*");
    };
    std::size_t size = 0;
    while (!ends_entry(text.substr(size))) ++size;
    pieces.push_back({text.substr(0, size), line});
    text.remove_prefix(size);
    const bool is_block = text.starts_with("/*");
    const std::size_t end = is_block ? text.find("*/", 2) : text.find('\n');
    if (end == std::string_view::npos) {
      if (!is_block) break;
      throw Error(Code::InvalidArgument, place_of(path, line) + "no '*/' ends this comment");
    }
    const std::string_view skipped = text.substr(0, end + (is_block ? 2 : 1));
    line += std::ranges::count(skipped, '\n');
    text.remove_prefix(skipped.size());
  }
  return pieces;
}

}  // namespace

std::vector<ListedHost> parse_host_list(std::string_view list) {
  std::vector<ListedHost> hosts;
  std::istringstream entries{std::string(compressors::trim(list))};
  for (std::string entry; std::getline(entries, entry, ',');)
    hosts.push_back(Entry(compressors::trim(entry), "").host());
  if (hosts.empty()) throw Error(Code::InvalidArgument, "the list of hosts is empty");
  return hosts;
}

std::vector<ListedHost> read_hostfile(const std::string& path) {
  const std::string text =
      plain_text(read_file(path, kMostHostfileMiB, "give one line for each host"), path);
  std::vector<ListedHost> hosts;
  for (const Piece& piece : without_comments(text, path)) {
    const auto entry = compressors::trim(piece.text);
    if (!entry.empty()) hosts.push_back(Entry(entry, place_of(path, piece.line)).host());
  }
  if (hosts.empty()) throw Error(Code::InvalidArgument, path + " names no host");
  return hosts;
}

}  // namespace tersum::tools
