// The bytes of an exchange's checkpoint, in today's format and in all earlier ones.
//
// A checkpoint is a header, then parts. A part is its length (uint64) and its bytes.
//
//   format   header                      parts
//   1        no hosts, sums and check    the states of all gradients, without names
//   2        no hosts and sums           as 1
//   3        Header                      for each gradient: name, state, reducer's state
//   4        Header                      as 3, and one byte if the state holds no residual
//   5        Header, with other hosts    as 4; the last part is a Kind
//
// A plan's checkpoints have the same length in formats 4 and 5: torch.distributed.checkpoint loads
// only into tensors of the saved length.
//
// A new format gets the next number, a step in upgrade(), and files in tests/compatibility/stored.
#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "src/exchange/exchange_plan.hpp"

namespace tersum::checkpoint {

using Bytes = std::vector<std::byte>;
using View = std::span<const std::byte>;

inline constexpr int kFormat = 5;

struct Header {
  char magic[8] = {'t', 'e', 'r', 's', 'u', 'm', 'c', '0' + kFormat};
  std::uint64_t plan_hash = 0, step = 0, rank = 0, size = 0;
  /// How many hosts there were, if they kept residuals; else 0. Before format 5: HostLayout::digest().
  std::uint64_t hosts = 0;
  std::uint64_t sums = 0;   ///< 1: of sums, 0: of averages
  std::uint64_t check = 0;  ///< hash of all bytes, with 0 in this place
};

/// Throws CheckpointError, as load() does for bytes that do not fit.
[[noreturn]] void refuse(const std::string& what, Reason reason = Reason::None);

/// The hash that belongs into the last 8 of the `header_bytes` at the start of `bytes`.
std::uint64_t check_of(View bytes, std::size_t header_bytes);

/// Refuses a checkpoint that is shorter than its header, or whose hash is wrong.
void require_intact(View bytes, std::size_t header_bytes);

/// Takes the first part off `rest`, or refuses.
View take_part(View& rest);
void append_part(Bytes& to, View part);

/// What a gradient's state is.
enum class Kind : std::uint8_t {
  RankResidual,  ///< an empty part
  NoResidual,    ///< a part of one byte
  /// Of the host's sums, or of its averages; zeros outside the shares that this rank holds. An empty
  /// part whose length has the highest bit set.
  HostResidual,
};
Kind take_kind(View& rest);
void append_kind(Bytes& to, Kind kind);

/// What is remembered of one gradient. No bytes: nothing.
struct Remembered {
  View state, reducer;
  bool is_owed = true;  ///< it is yet to be sent, so others can send it
  bool of_host = false;
};

/// One rank's checkpoint, in any format, as far as it can be read without a plan.
struct Saved {
  /// Refuses newer formats, and bytes that are no intact checkpoint.
  explicit Saved(View bytes);

  std::string whose() const {
    return "rank " + std::to_string(header.rank) + " of " + std::to_string(header.size);
  }

  int format = kFormat;
  Header header;
  bool has_state = false;
  std::map<std::string_view, Remembered> gradients;  ///< none in formats 1 and 2
};

/// An earlier format in today's; none if `bytes` have today's format. Refuses newer formats, and
/// bytes that are no checkpoint. Formats 1 and 2 name no gradients, so they must be of `plan`.
std::optional<Bytes> upgrade(View bytes, const ExchangePlan& plan, ExchangeMemory& memory);

}  // namespace tersum::checkpoint
