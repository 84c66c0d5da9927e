#include "transport/sockets/encryption.hpp"

#include <openssl/err.h>
#include <openssl/ssl.h>
#include <sys/socket.h>

#include <algorithm>
#include <cerrno>
#include <new>
#include <string>
#include <string_view>

#include "tersum/error.hpp"
#include "transport/base/openssl_use.hpp"

namespace tersum::transport {

namespace {

constexpr std::string_view kIdentity =
    "tersum";  // of the key, which both sides know by the greeting
constexpr std::size_t kBytesPerCall = 128 << 10, kReadAheadBytes = 64 << 10;
/// AES-GCM keeps its promise for some 2^24 records of 16 KiB under one key (RFC 8446, section 5.5).
constexpr std::size_t kBytesPerKey = std::size_t{64} << 30;

[[noreturn]] void refuse(const char* what) {
  char reason[160] = "unknown reason";
  if (const unsigned long error = ::ERR_get_error(); error != 0)
    ::ERR_error_string_n(error, reason, sizeof(reason));
  throw Error(Code::System, std::string("OpenSSL ") + what + ": " + reason);
}

/// The key as TLS wants it: a session that both sides remember. Null if memory is short.
SSL_SESSION* session_of(SSL* tls) {
  const auto& key = *static_cast<const control::Digest*>(SSL_get_app_data(tls));
  const unsigned char suite[] = {0x13, 0x01};  // TLS_AES_128_GCM_SHA256
  SSL_SESSION* const session = ::SSL_SESSION_new();
  if (session == nullptr) return nullptr;
  const SSL_CIPHER* const cipher = ::SSL_CIPHER_find(tls, suite);
  const auto* const bytes = reinterpret_cast<const unsigned char*>(key.data());
  if (cipher != nullptr && ::SSL_SESSION_set1_master_key(session, bytes, key.size()) == 1 &&
      ::SSL_SESSION_set_cipher(session, cipher) == 1 &&
      ::SSL_SESSION_set_protocol_version(session, TLS1_3_VERSION) == 1)
    return session;
  ::SSL_SESSION_free(session);
  return nullptr;
}

int show_key(SSL* tls, const EVP_MD* /*digest*/, const unsigned char** identity,
             std::size_t* identity_bytes, SSL_SESSION** session) {
  *identity = reinterpret_cast<const unsigned char*>(kIdentity.data());
  *identity_bytes = kIdentity.size();
  *session = session_of(tls);
  return *session != nullptr ? 1 : 0;
}

int find_key(SSL* tls, const unsigned char* identity, std::size_t identity_bytes,
             SSL_SESSION** session) {
  const std::string_view shown(reinterpret_cast<const char*>(identity), identity_bytes);
  *session = shown == kIdentity ? session_of(tls) : nullptr;
  return 1;
}

/// One for the process, never destroyed.
SSL_CTX* context() {
  static SSL_CTX* const made = [] {
    SSL_CTX* const fresh = ::SSL_CTX_new(::TLS_method());
    if (fresh == nullptr || ::SSL_CTX_set_min_proto_version(fresh, TLS1_3_VERSION) != 1 ||
        ::SSL_CTX_set_ciphersuites(fresh, "TLS_AES_128_GCM_SHA256") != 1 ||
        ::SSL_CTX_set_num_tickets(fresh, 0) != 1)
      refuse("has no TLS 1.3");
    // There are no certificates: who does not have the key cannot show one that counts. The side that accepts
    // asks for none.
    ::SSL_CTX_set_verify(fresh, SSL_VERIFY_PEER, nullptr);
    ::SSL_CTX_set_psk_use_session_callback(fresh, show_key);
    ::SSL_CTX_set_psk_find_session_callback(fresh, find_key);
    return fresh;
  }();
  return made;
}

}  // namespace

void Encryption::Delete::operator()(ssl_st* tls) const noexcept {
  const OpensslUse use;
  ::SSL_free(tls);
}

/// What OpenSSL takes for the connection. It reads straight from the socket, and what it writes is
/// collected for one system call. OpenSSL's own buffers in memory copy and clear each byte again.
struct Encryption::Wire {
  static int read(BIO* wire, char* into, int bytes) noexcept {
    auto& owner = *static_cast<Encryption*>(::BIO_get_data(wire));
    BIO_clear_retry_flags(wire);
    while (!owner.end_) {
      const ssize_t n = ::recv(owner.socket_, into, static_cast<std::size_t>(bytes), MSG_DONTWAIT);
      if (n > 0) return static_cast<int>(n);
      if (n < 0 && errno == EAGAIN) break;
      if (n == 0 || errno != EINTR) owner.end_ = n == 0 ? 0 : errno;
    }
    BIO_set_retry_read(wire);  // also at the end, which OpenSSL would answer with an alert
    return -1;
  }

  static int write(BIO* wire, const char* from, int bytes) noexcept try {
    auto& sealed = static_cast<Encryption*>(::BIO_get_data(wire))->sealed_;
    const auto* const first = reinterpret_cast<const std::byte*>(from);
    sealed.insert(sealed.end(), first, first + bytes);
    return bytes;
  } catch (const std::bad_alloc&) {
    return -1;
  }

  static long control(BIO* /*wire*/, int command, long /*number*/, void* /*pointer*/) noexcept {
    return command == BIO_CTRL_FLUSH ? 1 : 0;
  }

  /// One for the process, never destroyed.
  static const BIO_METHOD* method() {
    static const BIO_METHOD* const made = [] {
      BIO_METHOD* const fresh = ::BIO_meth_new(BIO_TYPE_SOURCE_SINK, "tersum");
      if (fresh == nullptr || ::BIO_meth_set_read(fresh, read) != 1 ||
          ::BIO_meth_set_write(fresh, write) != 1 || ::BIO_meth_set_ctrl(fresh, control) != 1)
        refuse("cannot encrypt a connection");
      return fresh;
    }();
    return made;
  }
};

Encryption::Encryption(Side side, const control::Digest& key) : key_(key) {
  const OpensslUse use;
  tls_.reset(::SSL_new(context()));
  BIO* const wire = tls_ ? ::BIO_new(Wire::method()) : nullptr;
  if (wire == nullptr) refuse("cannot encrypt a connection");
  ::BIO_set_data(wire, this);
  ::BIO_set_init(wire, 1);
  ::SSL_set_bio(tls_.get(), wire, wire);
  SSL_set_app_data(tls_.get(), &key_);
  if (side == Side::Connects) {
    ::SSL_set_connect_state(tls_.get());
  } else {
    ::SSL_set_accept_state(tls_.get());
    ::SSL_set_read_ahead(tls_.get(), 1);
    ::SSL_set_default_read_buffer_len(tls_.get(), kReadAheadBytes);
    ::SSL_set_verify(tls_.get(), SSL_VERIFY_NONE, nullptr);
  }
}

bool Encryption::is_open() const noexcept {
  return SSL_is_init_finished(tls_.get()) != 0;
}

/// -1 with errno: EAGAIN if more has to come first. OpenSSL looks into its thread's list of errors, so
/// that is cleared before each call.
ssize_t Encryption::fail(int result) noexcept {
  const int error = ::SSL_get_error(tls_.get(), result);
  errno = error == SSL_ERROR_WANT_READ ? EAGAIN : EPROTO;
  return -1;
}

/// Moves what TLS has to say into the socket. False, with errno, if something is left.
bool Encryption::flush(int socket) {
  while (sealed_sent_ < sealed_.size()) {
    const ssize_t n = ::send(socket, sealed_.data() + sealed_sent_, sealed_.size() - sealed_sent_,
                             MSG_NOSIGNAL | MSG_DONTWAIT);
    if (n < 0 && errno != EINTR) return false;
    if (n > 0) sealed_sent_ += static_cast<std::size_t>(n);
  }
  sealed_.clear();
  sealed_sent_ = 0;
  return true;
}

ssize_t Encryption::unseal(std::span<const iovec> parts) {
  ssize_t total = 0;
  for (const iovec& part : parts) {
    for (std::size_t done = 0, n = 0; done < part.iov_len; done += n) {
      auto* const to = static_cast<std::byte*>(part.iov_base) + done;
      ::ERR_clear_error();
      const int result = ::SSL_read_ex(tls_.get(), to, part.iov_len - done, &n);
      if (result != 1) return total > 0 ? total : fail(result);
      total += static_cast<ssize_t>(n);
    }
  }
  return total;
}

ssize_t Encryption::receive(int socket, std::span<const iovec> parts) {
  const OpensslUse use;
  socket_ = socket;
  const ssize_t read = unseal(parts);
  const int error = errno;
  if (!flush(socket) && errno != EAGAIN) return -1;  // an answer of the greeting
  errno = error;
  if (read >= 0 || errno != EAGAIN || !end_) return read;
  errno = *end_;
  return errno == 0 ? 0 : -1;
}

ssize_t Encryption::send(int socket, std::span<const iovec> parts) {
  const OpensslUse use;
  socket_ = socket;
  if (!is_open()) {
    ::ERR_clear_error();
    const int result = ::SSL_do_handshake(tls_.get());
    const ssize_t failed = result == 1 ? 0 : fail(result);
    const int error = end_ ? (*end_ == 0 ? ECONNRESET : *end_) : errno;
    if (!flush(socket)) return -1;
    errno = error;
    if (failed != 0) return -1;
  }
  if (!flush(socket)) return -1;
  std::size_t total = 0;
  for (const iovec& part : parts) {
    std::size_t taken = 0;
    const std::size_t bytes = std::min(part.iov_len, kBytesPerCall - total);
    if (bytes == 0) continue;
    if (::SSL_write_ex(tls_.get(), part.iov_base, bytes, &taken) != 1) {
      errno = EPROTO;
      return -1;
    }
    total += taken;
    if (bytes < part.iov_len) break;
  }
  renew_key(total);
  if (!flush(socket) && errno != EAGAIN) return -1;
  return static_cast<ssize_t>(total);
}

void Encryption::renew_key(std::size_t bytes) noexcept {
  since_renewal_ += bytes;
  if (since_renewal_ < kBytesPerKey) return;
  since_renewal_ = 0;
  (void)::SSL_key_update(tls_.get(), SSL_KEY_UPDATE_NOT_REQUESTED);
}

}  // namespace tersum::transport
