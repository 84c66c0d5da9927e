// Bits one after the other, first bit in the lowest bit of the first byte.
#pragma once

#include <cstddef>
#include <cstdint>
#include <cstring>
#include <span>

namespace tersum::compressors {

/// The 8 bytes from `byte` on; behind the end there are zeros.
inline std::uint64_t word_at(std::span<const std::byte> in, std::size_t byte) noexcept {
  std::uint64_t word = 0;
  if (byte + sizeof word <= in.size()) {
    std::memcpy(&word, in.data() + byte, sizeof word);
  } else {
    for (std::size_t i = in.size(); i > byte; --i)
      word = word << 8 | std::to_integer<std::uint64_t>(in[i - 1]);
  }
  return word;
}

/// Writes up to 32 bits at a time, and notes if they are more than there is room for. Room that is
/// left over may become zeros.
class BitWriter {
 public:
  explicit BitWriter(std::span<std::byte> out) noexcept : out_(out) {}

  /// The low `bits` of `value`; all others are 0.
  void put(std::uint32_t value, unsigned bits) noexcept {
    word_ |= std::uint64_t{value} << used_;
    used_ += bits;
    if (written_ + sizeof word_ <= out_.size()) {
      const std::uint64_t word = word_;
      std::memcpy(out_.data() + written_, &word, sizeof word);
      written_ += used_ / 8;
      word_ >>= used_ & ~7u;
      used_ %= 8;
    }
    while (used_ >= 8) {
      flush_byte();
      used_ -= 8;
    }
  }
  /// Fills the last byte up with zeros. Returns the bytes written; more than there is room for if
  /// some were dropped.
  std::size_t finish() noexcept {
    if (used_ > 0) flush_byte();
    used_ = 0;
    return written_;
  }

 private:
  void flush_byte() noexcept {
    if (written_ < out_.size()) out_[written_] = static_cast<std::byte>(word_);
    ++written_;
    word_ >>= 8;
  }

  std::span<std::byte> out_;
  std::size_t written_ = 0;
  std::uint64_t word_ = 0;
  unsigned used_ = 0;
};

/// Reads them back; behind the end there are zeros.
class BitReader {
 public:
  explicit BitReader(std::span<const std::byte> in) noexcept : in_(in) {}

  /// At least the next 57 bits, which are not taken yet.
  std::uint64_t ahead() const noexcept { return word_at(in_, at_ / 8) >> at_ % 8; }
  void skip(unsigned bits) noexcept { at_ += bits; }
  /// Takes the next `bits`, at most 32.
  std::uint32_t get(unsigned bits) noexcept {
    const auto value = static_cast<std::uint32_t>(ahead() & ((std::uint64_t{1} << bits) - 1));
    skip(bits);
    return value;
  }
  /// True if all bytes have been read, none behind the end, and the last one is filled with zeros.
  bool at_end() const noexcept { return (at_ + 7) / 8 == in_.size() && ahead() == 0; }

 private:
  std::span<const std::byte> in_;
  std::size_t at_ = 0;  // bits
};

}  // namespace tersum::compressors
