// A worker's connection to one server: it outlives both the network's and the server's failures.
#pragma once

#include <atomic>
#include <chrono>
#include <condition_variable>
#include <cstddef>
#include <cstdint>
#include <deque>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <span>
#include <string>
#include <thread>
#include <vector>

#include <boost/asio/io_context.hpp>

#include "src/base/log.hpp"
#include "src/parameters/channel.hpp"
#include "src/parameters/messages.hpp"
#include "transport/control/control.hpp"

namespace tersum::parameters {

/// What the connections of one worker have in common. Any thread.
struct Outbox {
  std::mutex mutex;
  std::condition_variable changed;
  std::size_t bytes = 0;     ///< that no server has confirmed yet
  std::size_t letters = 0;   ///< likewise
  std::size_t welcomes = 0;  ///< servers that have answered
  std::uint64_t reconnections = 0;
  Status failure;                         ///< the first one; nothing works any more
  std::atomic<bool> is_abandoned{false};  ///< the worker ends without good-byes
};

/// What a server says of the values that it sends.
struct PulledValues {
  std::uint64_t version = 0;
  std::uint64_t lead = 0;
  bool is_whole = true;
  std::span<const std::byte> payload;
};

class Connection {
 public:
  using Bytes = std::vector<std::byte>;
  /// Called once on the connection's thread: with values, or with the reason why there are none.
  using OnValues = std::function<void(const PulledValues*, const Status&)>;

  /// `request` says where the server is and who this worker is; `opening` is the end of the
  /// letter Open.
  Connection(transport::JoinRequest request, transport::SocketOptions sockets, std::string opening,
             std::uint64_t process, std::shared_ptr<Outbox> outbox,
             std::shared_ptr<EmulatedPort> port, Logger log);
  /// Says good-bye, unless the worker is abandoned. What has not been confirmed is lost.
  ~Connection();

  /// Letters are First, Push or Skip; `fields` are what follows the number. They arrive in this
  /// order, once.
  void send(Say what, LetterWriter fields, Bytes load);
  /// Comes after all that was sent before. The server answers within `patience`, as long as it
  /// lives.
  void pull(std::size_t part, std::chrono::milliseconds patience, OnValues then);
  /// What the server had when it answered.
  Holds holds();

 private:
  /// A push on its way.
  struct Sent {
    std::uint64_t number;
    std::string letter;
    std::shared_ptr<const Bytes> load;
  };
  struct Pull {
    std::size_t part;
    std::chrono::milliseconds patience;
    OnValues then;
  };

  void run();
  void connect();
  void open_channel(std::chrono::steady_clock::time_point until);
  void serve();
  void say();
  void on_letter(std::string_view text, std::span<const std::byte> load);
  void on_welcome(LetterReader& letter);
  void confirm(std::uint64_t number);
  void answer(std::uint64_t request, const PulledValues* values, const Status& why);
  void fail(const Status& why);

  const transport::JoinRequest request_;
  const transport::SocketOptions sockets_;
  const std::string opening_;
  const std::uint64_t process_;
  const std::shared_ptr<Outbox> outbox_;
  const std::shared_ptr<EmulatedPort> port_;
  const Logger log_;
  boost::asio::io_context context_;
  std::shared_ptr<Channel> channel_;
  std::optional<Status> lost_;  ///< why the channel has ended
  bool welcome_ = false;        ///< on this channel
  bool was_welcome_ = false;

  std::mutex mutex_;                     ///< guards what follows
  std::deque<Sent> sent_;                ///< not confirmed yet, oldest first
  std::size_t said_ = 0;                 ///< so many of them have gone through this channel
  std::uint64_t last_number_ = 0;        ///< of what was sent
  std::uint64_t confirmed_ = 0;          ///< the server has all up to this number
  std::map<std::uint64_t, Pull> pulls_;  ///< by request; not answered yet
  std::uint64_t last_request_ = 0;
  std::uint64_t asked_ = 0;  ///< requests up to this one have gone through this channel
  Holds holds_ = Holds::FirstValues;
  std::optional<Status> failure_;

  std::thread thread_;
};

}  // namespace tersum::parameters
