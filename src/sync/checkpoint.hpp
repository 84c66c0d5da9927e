// What a method remembers between steps, as bytes: one part after the other, each with its length.
#pragma once

#include <cstddef>
#include <cstdint>
#include <cstring>
#include <span>
#include <string>
#include <vector>

#include "src/base/stored_formats.hpp"
#include "tersum/error.hpp"

namespace tersum::sync {

class Writer {
 public:
  void put(std::span<const std::byte> part) {
    const std::uint64_t length = part.size();
    const auto head = std::as_bytes(std::span(&length, 1));
    bytes_.insert(bytes_.end(), head.begin(), head.end());
    bytes_.insert(bytes_.end(), part.begin(), part.end());
  }
  /// A part that the caller fills, before the next call.
  std::byte* make_room(std::size_t length) {
    put({});
    const std::uint64_t head = length;
    std::memcpy(bytes_.data() + bytes_.size() - sizeof(head), &head, sizeof(head));
    bytes_.resize(bytes_.size() + length);
    return bytes_.data() + bytes_.size() - length;
  }
  template <class T>
  void put_all(const std::vector<T>& values) {
    put(std::as_bytes(std::span(values)));
  }
  void put_number(std::uint64_t number) { put(std::as_bytes(std::span(&number, 1))); }
  std::vector<std::byte> take() { return std::move(bytes_); }

 private:
  std::vector<std::byte> bytes_;
};

/// Error InvalidArgument if the next part is not what is asked for.
class Reader {
 public:
  /// Format 1 begins with a length. Later ones are to begin with "tersums" and their number.
  explicit Reader(std::span<const std::byte> bytes) : rest_(bytes) {
    stored::require_within_limit("load: the state", bytes.size());
    stored::version_of(bytes, "tersums", 1, "load: the state");
  }

  std::span<const std::byte> get() {
    std::uint64_t length = 0;
    if (rest_.size() < sizeof(length)) refuse();
    std::memcpy(&length, rest_.data(), sizeof(length));
    rest_ = rest_.subspan(sizeof(length));
    if (rest_.size() < length) refuse();
    const auto part = rest_.first(length);
    rest_ = rest_.subspan(length);
    return part;
  }
  std::span<const std::byte> get(std::size_t length) {
    const auto part = get();
    if (part.size() != length) refuse();
    return part;
  }
  /// As many as `values` has.
  template <class T>
  void get_all(std::vector<T>& values) {
    const auto part = get(values.size() * sizeof(T));
    if (!part.empty()) std::memcpy(values.data(), part.data(), part.size());
  }
  std::uint64_t get_number() {
    std::vector<std::uint64_t> number(1);
    get_all(number);
    return number[0];
  }
  bool at_end() const noexcept { return rest_.empty(); }

 private:
  [[noreturn]] static void refuse() {
    throw Error(Code::InvalidArgument,
                "load: these bytes are cut off, or of a model with other parameters");
  }
  std::span<const std::byte> rest_;
};

}  // namespace tersum::sync
