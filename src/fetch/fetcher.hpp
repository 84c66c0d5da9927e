// Fetcher: lets rank 0 get state from the other ranks, wherever their programs are.
#pragma once

#include <chrono>
#include <functional>
#include <memory>
#include <string>
#include <string_view>

#include "src/fetch/mailbox.hpp"
#include "src/session/session.hpp"

namespace tersum::fetch {

/// How long rank 0 waits.
struct Deadlines {
  /// For a sign of life from a rank. A piece may take longer, if the link is slow.
  std::chrono::milliseconds silence{10'000};
  /// For all answers. 0: as long as they keep arriving.
  std::chrono::milliseconds total{0};
};

/// On every rank but 0, a thread answers until rank 0 has closed its Fetcher or has left. That
/// thread keeps the Fetcher and the job alive. One thread at a time may use a Fetcher.
class Fetcher {
 public:
  /// Returns this rank's answer, or throws the reason why it has none. It may block, but should
  /// give up when `is_wanted` returns false.
  using Reader =
      std::function<Bytes(std::string_view question, const std::function<bool()>& is_wanted)>;

  /// Collective, blocks.
  static std::shared_ptr<Fetcher> open(const Communicator& communicator, Reader reader);
  /// Calls close() for all Fetchers of this process. Their waits run side by side.
  static void close_all(std::chrono::milliseconds linger) noexcept;

  int rank() const noexcept { return mailbox_->rank(); }
  int size() const noexcept { return mailbox_->size(); }

  /// On rank 0: makes all other ranks call their readers, and gives up the request before.
  void ask(std::string question, const Deadlines& deadlines);
  /// On rank 0: blocks, and returns the answer of `rank`. An Error names the rank and says why there
  /// is none. The request is then given up.
  Bytes receive(int rank);

  /// Returns whether the reader will not be called again.
  bool has_ended() const;
  /// On rank 0: tells the others that it asks no more. Elsewhere it does nothing. Never blocks.
  void retire() noexcept;
  /// retire(), and on the other ranks: goes on answering until rank 0 has retired or waits for this
  /// rank in a call, but at most for `linger`. From 10 s on, that time begins anew with each
  /// request. The reader is gone afterwards.
  void close(std::chrono::milliseconds linger) noexcept;

 private:
  using Lock = std::unique_lock<std::mutex>;

  Fetcher(std::shared_ptr<CommunicatorState> communicator, std::shared_ptr<Mailbox> mailbox);

  bool is_usable() const noexcept;
  void serve(Reader reader) noexcept;
  void close_from(Clock::time_point begin, std::chrono::milliseconds linger) noexcept;
  // With the lock held:
  void post(int member, LetterWriter letter);
  void post_question(int member);
  void wait_for(Lock& lock, int rank, Clock::time_point deadline);
  void await_answer(Lock& lock, int rank);
  void pull(Lock& lock, int rank);

  const std::shared_ptr<Mailbox> mailbox_;
  const unsigned generation_ = process::generation();
  // The mailbox's lock guards these.
  std::shared_ptr<CommunicatorState> communicator_;  ///< null once it is closed
  bool stops_ = false, has_ended_ = false;           ///< of the thread
  std::string question_;
  Deadlines deadlines_;
  Clock::time_point limit_;
};

}  // namespace tersum::fetch
