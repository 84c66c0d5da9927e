// Mesh: the connections over which the processes of an elastic job send each other their reports.
//
// A process dials everybody, and writes only to connections that it has dialled. So nothing is unread
// there when it is killed, and its kernel ends them in order, after the last report. Who lives on
// resets a connection instead.
#pragma once

#include <chrono>
#include <functional>
#include <list>
#include <map>
#include <memory>
#include <string>
#include <vector>

#include <boost/asio/io_context.hpp>

#include "src/elastic/membership/agreement.hpp"
#include "transport/control/door.hpp"

namespace tersum::elastic {

/// All calls on the io_context's thread.
class Mesh : public std::enable_shared_from_this<Mesh> {
 public:
  using Clock = std::chrono::steady_clock;

  struct Owner {
    std::function<void(const ReportPtr&)> on_report;
    std::function<void(Id)> on_silence;
    /// A process has ended. This was its last report.
    std::function<void(const ReportPtr&)> on_death;
    /// Somebody does not let this process in.
    std::function<void(const Status&)> on_refusal;
  };

  /// Of `request` count: where to listen, job, secret, run and heartbeat_timeout.
  Mesh(boost::asio::io_context& context, transport::JoinRequest request, Owner owner);
  ~Mesh();
  Mesh(const Mesh&) = delete;
  Mesh& operator=(const Mesh&) = delete;

  /// Returns the port. Error System. Those who come wait until the context runs.
  std::uint16_t listen();
  /// "NAME=value" lines that all must have alike. Before the context runs.
  void set_terms(std::string terms) { request_.settings = std::move(terms); }

  /// When it returns, the report has been written to every connection that is still open.
  void publish(const Report& report);
  /// Keeps connections to these addresses, and to no others.
  void reach(const std::vector<std::string>& addresses);
  /// Heartbeats, silence and new attempts to connect. Returns when it is due again.
  Clock::time_point tick();
  /// Tells again what all that are heard have said last.
  void replay();
  /// It knows of no job, and each address that it dials has refused the connection or has said the
  /// same. Silence proves nothing.
  bool finds_no_job() const;
  /// Why connections could not be made, for people.
  std::string complaints() const;
  /// After a last report.
  void close() noexcept;

 private:
  using Link = transport::control::Link;
  struct Call;
  /// An address that is dialled.
  struct Line {
    std::shared_ptr<Call> call;
    Clock::time_point next{};
    std::chrono::milliseconds pause{0};
    std::string error = "no answer";
    bool has_answered = false;  ///< the last call that got anywhere was refused or accepted
  };
  /// A connection that another process has dialled.
  struct Caller {
    std::shared_ptr<Link> link;
    ReportPtr report;
    bool is_heard = false;
  };
  using CallerPtr = std::shared_ptr<Caller>;

  template <class Action>
  auto during(const std::shared_ptr<Call>& call, Action action);
  void dial(const std::string& address, Line& line);
  void connect(const std::shared_ptr<Call>& call, const boost::asio::ip::tcp::endpoint& endpoint);
  void on_connect(const std::shared_ptr<Call>& call, const boost::system::error_code& error);
  void on_answer(Call& call, transport::control::FrameType type, std::span<const std::byte> body);
  void hang_up(Line& line, std::string error);
  void write_report(Line& line);

  void on_hello(const transport::control::Door::GuestPtr& guest,
                const transport::control::Hello& hello);
  void on_frame(Caller& caller, transport::control::FrameType type,
                std::span<const std::byte> body);
  void on_end(const CallerPtr& caller, const Status& why);
  void stop_hearing(Caller& caller);
  void confirm_death(const std::string& address, Id successor);

  boost::asio::io_context& context_;
  transport::JoinRequest request_;
  const Owner owner_;
  std::shared_ptr<transport::control::Door> door_;
  std::map<std::string, Line> lines_;
  std::list<CallerPtr> callers_;
  /// Last reports of those whose connections have ended in order, by address. They are dead once
  /// nobody listens there, or somebody else does.
  std::map<std::string, ReportPtr> missing_;
  std::shared_ptr<const transport::control::Bytes> report_;
  bool knows_of_job_ = false;
  Clock::time_point next_beat_ = Clock::now(), awake_since_ = Clock::now();
};

}  // namespace tersum::elastic
