// A flow is a connection that carries pieces of messages in one direction (wire.hpp).
#pragma once

#include <cstddef>
#include <cstdint>
#include <deque>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "transport/base/descriptor.hpp"
#include "transport/base/fork.hpp"
#include "transport/sockets/encryption.hpp"
#include "transport/sockets/page_pipe.hpp"
#include "transport/sockets/wire.hpp"

namespace tersum::transport {

/// What a flow reports to the transport's thread.
struct FlowEvent {
  enum class Kind : std::uint8_t {
    Written,  ///< the kernel has the flow's next piece
    Arrived,  ///< `piece` is in its receive's buffer, or in `pushed`, or it was discarded
    Ended,    ///< the connection is over, and `why` says how
  };
  Kind kind = Kind::Written;
  int peer = -1;
  std::size_t flow = 0;
  PieceHeader piece = {};
  bool is_discarded = false;
  std::vector<std::byte> pushed = {};
  std::string why = {};
};

/// The buffers of the messages that this rank has asked for. Any thread.
class ReceiveBuffers {
 public:
  void add(int peer, std::uint64_t number, std::span<std::byte> buffer);
  void remove(int peer, std::uint64_t number);
  /// Where the piece belongs. Null if nobody waits for it, or if it does not fit. No buffer is
  /// handed out for more bytes than it has.
  std::byte* claim(int peer, const PieceHeader& piece);

 private:
  struct Entry {
    std::span<std::byte> buffer;
    std::size_t unclaimed = 0;
  };
  std::mutex mutex_;
  std::map<std::pair<int, std::uint64_t>, Entry> entries_;
};

/// Moves bytes, and decides nothing. One thread at a time may use it.
class Flow {
 public:
  struct Options {
    int peer = -1;
    std::size_t index = 0;  ///< among the flows with that peer in this direction
    bool sends = true;
    bool steers = true;  ///< see send_queue.hpp
  };
  struct Piece {
    PieceHeader header;
    const std::byte* data = nullptr;
  };
  /// What the flows of one thread share.
  struct Tools {
    ReceiveBuffers* buffers = nullptr;
    PagePipe pages = {};
    std::vector<std::byte> bin = {};  ///< for bytes that nobody wants
    std::vector<FlowEvent> events = {};
  };

  /// `socket` has been authenticated. `encryption` may be null.
  Flow(const Options& options, Descriptor socket, std::unique_ptr<Encryption> encryption);

  const Options& options() const noexcept { return options_; }
  int socket() const noexcept { return socket_.get(); }

  /// Takes note of epoll's events, which are edge-triggered.
  void note(std::uint32_t events) noexcept;
  /// Makes the validity trailer that lent pieces need. False if there is no memory for it.
  bool prepare_to_lend();
  void queue(const Piece& piece);
  /// Reads or writes about a megabyte at most. True if more can be done at once.
  bool move(Tools& tools);
  /// Discards the rest of the piece that is arriving, if it belongs to this message.
  void forget(std::uint64_t number) noexcept;
  /// Touches no buffer from now on. With `has_loans` the receiver refuses what the kernel still
  /// holds; otherwise the kernel delivers it.
  void close(bool has_loans) noexcept;

  bool is_active = false;  ///< its thread has it on the list of those to move

 private:
  /// What follows the bytes of a piece.
  struct Tail {
    std::uint64_t seal = 0;  ///< travels only behind a lent piece
    PieceHeader next;
  };

  bool has_more_to_write() const noexcept;
  void hear_end(Tools& tools);
  ssize_t write_some(PagePipe& pages);
  void write(Tools& tools);
  void read(Tools& tools);
  void take(Tools& tools, std::size_t of_piece, std::size_t of_tail);
  void begin_piece(Tools& tools);
  void await_piece() noexcept;
  void end(Tools& tools, std::string why);
  FlowEvent event(FlowEvent::Kind kind) const { return {kind, options_.peer, options_.index}; }

  const Options options_;
  Descriptor socket_;
  std::optional<NotForChildren> not_for_children_;
  std::unique_ptr<Encryption> encryption_;
  bool is_readable_ = false, is_writable_ = false, is_ending_ = false, has_ended_ = false;

  std::deque<Piece> pieces_;
  std::size_t written_ = 0;  // of the first one
  std::shared_ptr<FrameHeader> seal_;

  std::optional<FlowEvent> arriving_;
  std::byte* into_ = nullptr;  // null: its bytes are discarded
  std::size_t left_ = 0;
  Tail tail_;
  std::size_t in_tail_ = sizeof(Tail::seal);
  int wakes_at_ = 1;  // bytes in the socket
};

}  // namespace tersum::transport
