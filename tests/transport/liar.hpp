// Who comes to the port of a socket transport: strangers, and a peer that says what a test wants.
#pragma once

#include <netinet/in.h>
#include <sys/socket.h>

#include <cerrno>
#include <cstring>
#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "transport/base/descriptor.hpp"
#include "transport/control/frames.hpp"
#include "transport/sockets/socket_transport.hpp"
#include "transport/sockets/wire.hpp"

namespace tersum::transport::testing {

inline constexpr const char* kSecret = "the job's own secret";

inline SocketAddress where(const Transport& transport) {
  SocketAddress address;
  std::memcpy(&address, transport.address().data(), sizeof(address));
  return address;
}

/// A connection from someone who has found the port.
inline Descriptor connect_to(const SocketAddress& address) {
  Descriptor socket(::socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0));
  sockaddr_in to{};
  to.sin_family = AF_INET;
  to.sin_port = htons(address.port);
  std::memcpy(&to.sin_addr, address.ip.data(), 4);
  if (::connect(socket.get(), reinterpret_cast<const sockaddr*>(&to), sizeof(to)) != 0) {
    throw Error(Code::System, std::string("connect: ") + std::strerror(errno));
  }
  return socket;
}

/// Rank 1 of a job, which knows the secret. Throws Error System where rank 0 does not listen.
class Liar {
 public:
  Liar() : transport_(make_socket_transport({.secret = kSecret})), own_(where(*transport_)) {}

  std::vector<std::byte> address() const { return transport_->address(); }

  /// Connects to rank 0, which `progress` moves on. say() uses the latest connection.
  void enter(const Transport& rank_0, const std::function<void()>& progress,
             std::uint16_t connection = 0) {
    const SocketAddress to = where(rank_0);
    if (socket_) earlier_.push_back(std::move(socket_));
    socket_ = connect_to(to);
    Challenge challenge;
    read(&challenge, sizeof(challenge), progress);
    Hello hello;
    hello.rank = 1;
    hello.connection = connection;
    hello.proof = prove(control::join_key(kSecret, {}), kHelloLabel, challenge, hello, own_, to);
    say(&hello, sizeof(hello));
    Welcome welcome;
    read(&welcome, sizeof(welcome), progress);
    if (welcome.verdict != Welcome::Verdict::Open) throw Error(Code::System, "not let in");
  }

  void say(const void* data, std::size_t bytes) {
    if (::send(socket_.get(), data, bytes, MSG_NOSIGNAL) != static_cast<ssize_t>(bytes))
      throw Error(Code::System, std::string("send: ") + std::strerror(errno));
  }

 private:
  void read(void* into, std::size_t bytes, const std::function<void()>& progress) {
    std::size_t have = 0;
    int result = 0;
    while ((result = read_exactly(socket_.get(), into, bytes, have)) == 0) progress();
    if (result < 0) throw Error(Code::System, "rank 0 has hung up");
  }

  std::unique_ptr<Transport> transport_;  // only listens, and never answers
  SocketAddress own_;
  Descriptor socket_;
  std::vector<Descriptor> earlier_;
};

}  // namespace tersum::transport::testing
