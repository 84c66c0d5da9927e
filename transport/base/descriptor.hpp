// A descriptor with an owner, and the system calls that open sockets.
#pragma once

#include <cstddef>
#include <utility>

#include <boost/asio/ip/tcp.hpp>

namespace tersum::transport {

class Descriptor {
 public:
  Descriptor() = default;
  explicit Descriptor(int value) noexcept : value_(value) {}
  Descriptor(Descriptor&& other) noexcept : value_(std::exchange(other.value_, -1)) {}
  Descriptor& operator=(Descriptor&& other) noexcept {
    if (this != &other) {
      close();
      value_ = std::exchange(other.value_, -1);
    }
    return *this;
  }
  ~Descriptor() { close(); }

  int get() const noexcept { return value_; }
  explicit operator bool() const noexcept { return value_ >= 0; }
  /// Somebody else closes it from now on.
  int release() noexcept { return std::exchange(value_, -1); }
  void close() noexcept;
  /// Ends a connection, also if a child of this process still has a copy of the descriptor.
  void hang_up() noexcept;

 private:
  int value_ = -1;
};

/// The endpoint that a socket is bound to.
boost::asio::ip::tcp::endpoint local_endpoint(int socket);

/// This host's address on the way to `to`. Nothing is sent. Throws Error System.
boost::asio::ip::address address_towards(const boost::asio::ip::tcp::endpoint& to);

/// Reads the rest of a structure of `size` bytes, of which `have` are there: never more. 1: it is
/// whole; 0: more has to come; -1: the connection has ended.
int read_exactly(int socket, void* into, std::size_t size, std::size_t& have) noexcept;

/// True for the errors of a process or host that can open no more sockets.
bool out_of_descriptors(int error) noexcept;

/// Writes a few bytes into a fresh connection, which has room for them. False if it has ended.
bool write_small(int socket, const void* bytes, std::size_t size) noexcept;

}  // namespace tersum::transport
