// The messages by which rank 0 fetches state, and what each rank knows from them.
#pragma once

#include <atomic>
#include <condition_variable>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <vector>

#include "src/base/letter.hpp"
#include "src/engine/engine.hpp"

namespace tersum::fetch {

using Bytes = std::vector<std::byte>;
using runtime::Clock;

/// A group without operations: its ranks exchange only control messages. So a fetch that is given
/// up leaves nothing pending, and fails no communicator. The engine answers all that needs no
/// reader.
///
/// A message is its kind, the number of the request, and what the table says.
///
///   kind      from     then
///   Ask       rank 0   the question. It is repeated until the answer is ready
///   Busy      others   nothing
///   Ready     others   the answer's size
///   Refused   others   the reason
///   Pull      rank 0   the offset and the size of a piece
///   Piece     others   its offset and its bytes
///   Done      rank 0   nothing: the answer may be freed
///   Leaving   others   nothing: the rank stays only for rank 0's sake
///   Closed    all      nothing: the rank asks or answers no more
class Mailbox final : public runtime::Group, public std::enable_shared_from_this<Mailbox> {
 public:
  enum class Kind { Ask, Busy, Ready, Refused, Pull, Piece, Done, Leaving, Closed };

  /// What one rank has to say to the present request.
  struct Answer {
    Kind kind = Kind::Busy;
    std::size_t size = 0;
    std::string reason = {};
    Bytes bytes = {};  ///< on rank 0: those that have arrived
  };

  /// Takes the place of `group`, which the engine has not been told of.
  Mailbox(runtime::Engine& engine, const Group& group);

  static LetterWriter message(Kind kind, std::uint64_t number);
  /// Sends it soon. Any thread.
  void post(int member, LetterWriter letter);
  /// Returns the message that tells rank 0 of this rank's answer. Hold the lock.
  LetterWriter report() const;

  void on_letter(int member, std::string text) override;
  void on_member_left(int member) override;
  void on_operation_failed(const transport::Key& key, const Status& status) override;

  /// Since when the reader has been waiting for its GPU.
  std::atomic<Clock::time_point> read_began = Clock::time_point::max();

  std::mutex mutex;  ///< guards all below
  std::condition_variable changed;
  std::uint64_t request = 0;             ///< the number of the latest
  bool is_wanted = false;                ///< rank 0 has not given that one up
  std::optional<std::string> question;   ///< until the reader takes it
  std::vector<Answer> answers;           ///< by rank
  std::vector<Clock::time_point> heard;  ///< by rank
  std::vector<std::string> gone;         ///< by rank: why it asks or answers no more, or empty

 private:
  void read_request(Kind kind, std::uint64_t number, LetterReader& letter);
  void read_answer(int member, Kind kind, LetterReader& letter);

  runtime::Engine& engine_;
};

/// Of one Piece.
inline constexpr std::size_t kSmallestPiece = 64 << 10, kLargestPiece = 4 << 20;

}  // namespace tersum::fetch
