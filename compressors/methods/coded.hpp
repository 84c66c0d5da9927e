// A second stage for payloads: their bodies in fewer bytes, without loss.
#pragma once

#include <cstddef>
#include <memory>
#include <span>
#include <string_view>

#include "tersum/compressor.hpp"

namespace tersum::compressors {

/// A lossless code for the bodies of one method.
class BodyCode {
 public:
  virtual ~BodyCode() = default;
  /// Codes the body of a payload of `count` elements. Returns the bytes written, or more than
  /// out.size() if they do not fit.
  virtual std::size_t pack(std::span<const std::byte> body, std::size_t count,
                           std::span<std::byte> out) const = 0;
  /// Fills `body`, which has the size that it had. False if `in` is not the code of such a body.
  virtual bool unpack(std::span<const std::byte> in, std::size_t count,
                      std::span<std::byte> body) const = 0;
};

/// A method whose payloads may have such a code, or hold a payload that has.
class SecondStage {
 public:
  virtual ~SecondStage() = default;
  /// As pack_payload() and unpack_payload() below.
  virtual std::size_t pack_plain(std::span<std::byte> payload, std::size_t count) const = 0;
  virtual void unpack_plain(std::span<const std::byte> payload, std::size_t count,
                            std::uint32_t columns, std::span<std::byte> plain) const = 0;
};

/// `base` with its bodies coded, where that saves bytes. Flag 0x80, which `base` must not use, says
/// so; then the body is: uint32 size of the body of `base`, its code. `decorator` goes behind the
/// spec. Error InvalidArgument if the bodies of `base` are coded already.
std::shared_ptr<const Compressor> with_body_code(std::shared_ptr<const Compressor> base,
                                                 std::shared_ptr<const BodyCode> code,
                                                 std::string_view decorator = {});

/// The second stage alone, for payloads of `count` elements that a GPU makes and reads. Codes one in its
/// place, and returns its new size. Payloads of methods without a BodyCode stay as they are.
std::size_t pack_payload(const Compressor& method, std::span<std::byte> payload, std::size_t count);
/// The other way: fills `plain`, which has payload_room(). Error Protocol.
void unpack_payload(const Compressor& method, std::span<const std::byte> payload, std::size_t count,
                    std::uint32_t columns, std::span<std::byte> plain);

}  // namespace tersum::compressors
