// Twins of the methods that have payloads.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>

#include "cuda/twins/recipe.hpp"

namespace tersum::gpu::twins {

/// What can be wrong with a payload.
enum Fault : std::uint32_t { kNone = 0, kHeader = 1, kScale = 2, kPadding = 3, kIndices = 4 };

/// Where decoded elements go.
struct Target {
  enum Mode {
    kSet,
    kAdd,
    kTakeOff,  ///< what is left is a residual: 0 where it is not finite
  };
  float* values;
  Mode mode;
  const std::uint32_t* fault = nullptr;  ///< while that is set, nothing is written
  float* velocity = nullptr;             ///< sparse methods set it to 0 where they have an element
};

/// The elements that a call is about, and what it may use.
struct Call {
  tersum::Stream stream;
  std::size_t count;
  SliceContext context;
  std::byte* workspace;  ///< Coder::workspace_bytes(), aligned to 16
};

/// A method without its feedback. All memory is the device's; payloads are aligned to 16 bytes. Calls
/// put passes into the stream and return. Payloads are those of the CPU before their BodyCode.
class Coder {
 public:
  virtual ~Coder() = default;
  /// Null if the method has no such twin.
  static std::unique_ptr<Coder> make(const Recipe& recipe);
  /// `base`, a quantiser that needs no workspace, with "+hadamard".
  static std::unique_ptr<Coder> rotated(std::unique_ptr<Coder> base, RotationScale scale);

  std::size_t payload_bytes(std::size_t count) const {
    return sizeof(PayloadHeader) + body_bytes(count);
  }
  virtual std::size_t workspace_bytes(std::size_t /*count*/) const { return 0; }

  void encode(const Call& call, const float* input, std::byte* payload) const;
  /// Sets `fault` if the CPU would refuse the payload.
  void check(const Call& call, const std::byte* payload, std::uint32_t* fault) const;
  void decode(const Call& call, const std::byte* payload, const Target& target) const;

  // The same of bodies. Public, since nvcc wants that of functions with passes.
  virtual std::size_t body_bytes(std::size_t count) const = 0;
  virtual void encode_body(const Call& call, const float* input, std::uint8_t* body) const = 0;
  virtual void check_body(const Call& call, const std::uint8_t* body,
                          std::uint32_t* fault) const = 0;
  virtual void decode_body(const Call& call, const std::uint8_t* body,
                           const Target& target) const = 0;

 protected:
  Coder(std::uint16_t wire_id, unsigned flags, std::uint8_t version = 1)
      : wire_id_(wire_id), flags_(static_cast<std::uint8_t>(flags)), version_(version) {}

 private:
  PayloadHeader header(std::size_t count) const {
    return {wire_id_, version_, flags_, static_cast<std::uint32_t>(body_bytes(count)), count};
  }

  std::uint16_t wire_id_;
  std::uint8_t flags_, version_;
};

}  // namespace tersum::gpu::twins
