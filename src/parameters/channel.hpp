// A connection between a worker and a server: letters on a control connection, and bulk data that
// belongs to them.
#pragma once

#include <chrono>
#include <cstddef>
#include <deque>
#include <functional>
#include <memory>
#include <mutex>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include <boost/asio/io_context.hpp>
#include <boost/asio/steady_timer.hpp>

#include "src/base/letter.hpp"
#include "src/parameters/bulk.hpp"
#include "transport/control/link.hpp"
#include "transport/emulated/link.hpp"

namespace tersum::parameters {

/// The emulated link of one worker or server, which all its channels share. Any thread.
class EmulatedPort {
 public:
  using Time = std::chrono::steady_clock::time_point;

  explicit EmulatedPort(const transport::EmulatedLink& link) : link_(link) {}
  /// So many bytes take their turn on the way out. When they begin to leave.
  Time send(std::size_t bytes);
  /// When the last of them has come in.
  Time receive(Time sent, std::size_t bytes);

 private:
  const transport::EmulatedLink link_;
  std::mutex mutex_;
  Time out_free_{}, in_free_{};
};
/// Null if there is no link.
std::shared_ptr<EmulatedPort> make_port(const std::optional<transport::EmulatedLink>& link);

/// All calls on the io_context's thread.
class Channel : public std::enable_shared_from_this<Channel> {
 public:
  using Load = transport::control::Body;

  struct Owner {
    /// May throw Error: the channel ends with it.
    std::function<void(std::string_view letter, std::span<const std::byte> load)> on_letter;
    /// The other side has gone or hangs (PeerLost), or talks nonsense. Once, after all letters.
    std::function<void(const Status& why)> on_end;
  };

  /// Takes over a link that is sealed and paused. `port` may be null.
  Channel(boost::asio::io_context& context, std::shared_ptr<transport::control::Link> link,
          std::shared_ptr<Bulk> bulk, std::chrono::milliseconds heartbeat_timeout,
          std::shared_ptr<EmulatedPort> port);
  ~Channel() { bulk_->close(); }

  /// Heartbeats go out, and letters come, but not before this returns.
  void start(Owner owner);
  void send(LetterWriter letter, Load load = {});
  /// Sends what is queued, and lets the other side hang up.
  void close_after_flush() { link_->close_after_flush(); }
  /// No more calls to the owner.
  void close() noexcept;
  const std::shared_ptr<transport::control::Link>& link() const noexcept { return link_; }

 private:
  using Time = EmulatedPort::Time;
  /// What waits for its time in the emulated network.
  struct Held {
    Time due;
    std::string letter;
    std::vector<std::byte> load;
    std::optional<Status> end;
  };
  /// A letter that waits for its load, or for those before it.
  struct Arriving {
    std::string letter;
    Time sent{};
    std::size_t bytes = 0;
    std::unique_ptr<std::byte[]> load;  ///< null until it is asked for
    bool is_whole = false;
  };

  void on_frame(transport::control::FrameType type, std::span<const std::byte> body);
  void hand_over();
  void arrive(Arriving whole);
  void on_end(const Status& why);
  void hold(Held held);
  void release();
  void end(const Status& why);
  void beat();

  boost::asio::io_context& context_;
  std::shared_ptr<transport::control::Link> link_;
  const std::shared_ptr<Bulk> bulk_;
  const std::chrono::milliseconds heartbeat_timeout_;
  std::shared_ptr<EmulatedPort> port_;
  Owner owner_;
  boost::asio::steady_timer beat_timer_, hold_timer_;
  Time awake_since_{};  ///< the end of this process's last pause
  std::deque<Arriving> arriving_;
  std::size_t asked_ = 0, asked_bytes_ = 0;  ///< so many of these have been looked at
  std::deque<Held> held_;
  bool closed_ = false;
};

}  // namespace tersum::parameters
