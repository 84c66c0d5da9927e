// Bytes, their digests, and random numbers: on OpenSSL, but for a small hash.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <initializer_list>
#include <span>
#include <string>
#include <string_view>
#include <vector>

namespace tersum::transport::control {

using Bytes = std::vector<std::byte>;
using ByteView = std::span<const std::byte>;
using Digest = std::array<std::byte, 32>;
using Nonce = std::array<std::byte, 32>;

/// HMAC-SHA256 (RFC 2104) over the concatenation of `parts`. The key must not be empty. Any thread.
/// Throws Error System if OpenSSL refuses.
Digest hmac_sha256(ByteView key, std::initializer_list<ByteView> parts);

/// Compares without telling by its time where the first difference is.
bool equal_in_constant_time(ByteView a, ByteView b) noexcept;

/// 32 bytes that nobody can guess. Throws Error System if OpenSSL has no entropy.
Nonce random_nonce();

/// FNV-1a, 64 bits: the same on all machines, and no protection from anybody.
constexpr std::uint64_t hash_of(std::string_view text) noexcept {
  std::uint64_t hash = 0xcbf29ce484222325ull;
  for (const char c : text) hash = (hash ^ static_cast<unsigned char>(c)) * 0x100000001b3ull;
  return hash;
}

inline ByteView as_bytes(std::string_view text) noexcept {
  return std::as_bytes(std::span(text.data(), text.size()));
}

template <class T>
ByteView view_of(const T& value) noexcept {
  return std::as_bytes(std::span(&value, 1));
}

/// Two hexadecimal digits for each byte.
std::string hex_of(ByteView bytes);

/// All parts, one behind the other.
Bytes joined(std::initializer_list<ByteView> parts);

}  // namespace tersum::transport::control
