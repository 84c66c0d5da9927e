// A parameter server: it listens, keeps its journal, and answers.
#pragma once

#include <chrono>
#include <condition_variable>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <thread>
#include <vector>

#include <boost/asio/io_context.hpp>
#include <boost/asio/steady_timer.hpp>

#include "src/base/log.hpp"
#include "src/parameters/channel.hpp"
#include "src/parameters/journal.hpp"
#include "src/parameters/messages.hpp"
#include "src/parameters/store.hpp"
#include "tersum/parameter_server.hpp"
#include "transport/control/door.hpp"

namespace tersum::parameters {

/// What a worker says behind its agreement when it joins: that is not stored with the values.
inline std::string encryption_setting(const Config& config) {
  return "TERSUM_ENCRYPT=" + config.encrypt + "\n";
}

/// Everything but the constructor, the destructor and wait() runs on the server's thread.
class Server {
 public:
  Server(const ServerOptions& options, const Config& config);
  ~Server();

  const std::string& address() const noexcept { return address_; }
  /// The emulated link, which a worker in the same process uses, too.
  const std::shared_ptr<EmulatedPort>& port() const noexcept { return port_; }
  /// Their rate limit is shared in the same way.
  const transport::SocketOptions& sockets() const noexcept { return sockets_; }
  bool wait(std::chrono::milliseconds timeout);

 private:
  using Clock = std::chrono::steady_clock;

  /// A worker's connection.
  struct Session {
    std::shared_ptr<Channel> channel;
    std::size_t worker = 0;
    std::uint64_t process = 0;  ///< 0: it has not said yet
    bool awaits_values = false;
    bool is_held = false;  ///< until worker 0 has shown whether its job may have the model
  };
  using SessionPtr = std::shared_ptr<Session>;
  /// What is known of a worker beside what the store knows.
  struct Worker {
    SessionPtr session;
    std::vector<std::uint64_t> former;  ///< processes whose place another one has taken
    Clock::time_point until;            ///< without a connection it is expected until then
    Clock::time_point refused_until;    ///< worker 0 was refused, and this one has not heard of it
  };
  /// The connections of a worker that has not opened all three yet.
  struct Opening {
    Bulk::Sockets sockets;
    Clock::time_point since = Clock::now();
  };
  /// A pull that waits for other workers.
  struct Question {
    SessionPtr session;
    std::uint64_t request;
    std::size_t part;
    std::chrono::milliseconds patience;
    Clock::time_point until;
  };

  void run();
  void tick();
  void restore();

  void on_hello(const transport::control::Door::GuestPtr& guest,
                const transport::control::Hello& hello);
  std::string difference_to(const transport::control::Hello& hello) const;
  void begin_session(const transport::control::Door::GuestPtr& guest, Bulk::Sockets sockets);
  void on_letter(const SessionPtr& session, std::string_view letter,
                 std::span<const std::byte> load);
  void handle(const SessionPtr& session, std::string_view letter, std::span<const std::byte> load);
  void on_end(const SessionPtr& session, const Status& why);
  void open(const SessionPtr& session, LetterReader& letter);
  bool take_place(const SessionPtr& session);
  void welcome(Session& session);
  void receive(const SessionPtr& session, Say what, LetterReader& letter,
               std::span<const std::byte> load);
  void pull(const SessionPtr& session, LetterReader& letter);
  void leave(const SessionPtr& session);

  // After the end of a job: finished_server.cpp.
  bool may_enter(const SessionPtr& session, const Sample& weights);
  Status refusal_of_new_job() const;
  void set_finished(std::optional<FinishedJob> job);

  bool answer(const Question& question);
  void answer_all(std::optional<std::size_t> part = {});
  void refuse(Session& session, std::uint64_t request, const Status& why);

  Store& store();
  void happen(std::string_view what, std::span<const std::byte> data);
  void note(Say what, std::size_t worker, std::uint64_t process = 0);
  void save();

  const Config config_;
  const transport::SocketOptions sockets_;
  Logger log_;
  transport::JoinRequest request_;
  std::string address_;
  boost::asio::io_context context_;
  boost::asio::steady_timer tick_timer_;
  std::shared_ptr<EmulatedPort> port_;
  std::shared_ptr<transport::control::Door> door_;
  Journal journal_;
  std::optional<Store> store_;
  std::vector<Worker> workers_;
  std::map<std::string, Opening> openings_;  ///< by their name
  std::vector<SessionPtr> sessions_;
  std::vector<Question> questions_;
  bool any_came_ = false;
  std::optional<FinishedJob> finished_;

  std::mutex mutex_;
  std::condition_variable changed_;
  bool over_ = false;  ///< all workers have come and gone, or the server has failed
  Status failure_;     ///< known when it is over
  std::thread thread_;
};

}  // namespace tersum::parameters
