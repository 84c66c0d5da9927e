// TLS 1.3 on a connection whose two sides have a key in common already.
#pragma once

#include <sys/types.h>
#include <sys/uio.h>

#include <memory>
#include <optional>
#include <span>
#include <vector>

#include "transport/base/hmac.hpp"

struct ssl_st;

namespace tersum::transport {

/// Stands between one connection and its socket, which does not block. The greeting of TLS is part
/// of the first calls. Who knows the key later cannot read what was said before.
class Encryption {
 public:
  enum class Side { Connects, Accepts };
  /// Throws Error System if OpenSSL refuses.
  Encryption(Side side, const control::Digest& key);

  /// As recvmsg(): how many bytes have come, 0 at the end, or -1 and errno. EAGAIN alone means that
  /// nothing is left to read.
  ssize_t receive(int socket, std::span<const iovec> parts);
  /// As sendmsg(). What it has taken may still be on its way into the socket: then unsent() is true,
  /// and further calls are needed, without parts if there are none.
  ssize_t send(int socket, std::span<const iovec> parts);
  bool unsent() const noexcept { return !sealed_.empty(); }
  /// False while the sides greet each other.
  bool is_open() const noexcept;

 private:
  struct Delete {
    void operator()(ssl_st* tls) const noexcept;
  };
  struct Wire;
  ssize_t fail(int result) noexcept;
  bool flush(int socket);
  ssize_t unseal(std::span<const iovec> parts);
  void renew_key(std::size_t bytes) noexcept;

  control::Digest key_;
  std::unique_ptr<ssl_st, Delete> tls_;
  int socket_ = -1;                ///< of the present call
  std::optional<int> end_;         ///< the errno with which reading has ended; 0: in good order
  std::vector<std::byte> sealed_;  ///< on its way into the socket
  std::size_t sealed_sent_ = 0;
  std::size_t since_renewal_ = 0;  ///< bytes sent with one key
};

}  // namespace tersum::transport
