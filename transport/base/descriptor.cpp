#include "transport/base/descriptor.hpp"

#include <sys/socket.h>
#include <unistd.h>

#include <cerrno>
#include <cstring>
#include <string>

#include "tersum/error.hpp"

namespace tersum::transport {

namespace {

using boost::asio::ip::address;
using boost::asio::ip::tcp;

[[noreturn]] void fail(const std::string& what) {
  const int error = errno;
  throw Error(Code::System, what + ": " + std::strerror(error));
}

tcp::endpoint name_of(int socket) {
  tcp::endpoint endpoint;
  sockaddr_storage name{};
  socklen_t size = sizeof(name);
  if (::getsockname(socket, reinterpret_cast<sockaddr*>(&name), &size) != 0 ||
      size > endpoint.capacity()) {
    fail("a socket does not tell its address");
  }
  std::memcpy(endpoint.data(), &name, size);
  endpoint.resize(size);
  return endpoint;
}

}  // namespace

void Descriptor::close() noexcept {
  if (value_ >= 0) ::close(std::exchange(value_, -1));
}

void Descriptor::hang_up() noexcept {
  if (value_ >= 0) (void)::shutdown(value_, SHUT_RDWR);
  close();
}

tcp::endpoint local_endpoint(int socket) {
  return name_of(socket);
}

address address_towards(const tcp::endpoint& to) {
  const Descriptor socket(::socket(to.protocol().family(), SOCK_DGRAM | SOCK_CLOEXEC, 0));
  if (!socket || ::connect(socket.get(), to.data(), static_cast<socklen_t>(to.size())) != 0) {
    fail("this host has no way to rank 0 at " + to.address().to_string() +
         " (check TERSUM_ROOT, or name the network with TERSUM_INTERFACE)");
  }
  return name_of(socket.get()).address();
}

int read_exactly(int socket, void* into, std::size_t size, std::size_t& have) noexcept {
  while (have < size) {
    const ssize_t n =
        ::recv(socket, static_cast<std::byte*>(into) + have, size - have, MSG_DONTWAIT);
    if (n > 0) {
      have += static_cast<std::size_t>(n);
    } else if (n == 0 || (errno != EINTR && errno != EAGAIN)) {
      return -1;
    } else if (errno == EAGAIN) {
      return 0;
    }
  }
  return 1;
}

bool out_of_descriptors(int error) noexcept {
  return error == EMFILE || error == ENFILE || error == ENOBUFS || error == ENOMEM;
}

bool write_small(int socket, const void* bytes, std::size_t size) noexcept {
  return ::send(socket, bytes, size, MSG_NOSIGNAL | MSG_DONTWAIT) == static_cast<ssize_t>(size);
}

}  // namespace tersum::transport
