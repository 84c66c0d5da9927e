// All-gathers and messages whose elements travel as a compressor's payloads.
//
// Wire: a tensor is cut into pieces of Coding::piece elements. Each piece is one payload with its
// header, followed by zeros up to a multiple of 8 bytes.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <string>
#include <string_view>

#include "src/engine/operation.hpp"
#include "src/engine/task.hpp"
#include "tersum/compressor.hpp"
#include "tersum/types.hpp"

namespace tersum::runtime {

/// How the elements of one call become bytes, and back. Equal on all its ranks.
struct Coding {
  std::shared_ptr<const Compressor> compressor{};  ///< null: elements travel as they are
  DType dtype = DType::Float32;
  std::uint64_t digest = 0;  ///< of the spec with all parameters; 0 without a compressor
  std::size_t piece = 0;     ///< elements of one payload
  std::uint64_t seed = 0;
  std::string spec{};  ///< as it was given

  /// Of `spec`; without a compressor for "" and "none". Error InvalidArgument for a spec that
  /// keeps state or has rounds, and for a dtype other than fp32, bf16 and fp16.
  static Coding of(std::string_view spec, DType dtype);

  explicit operator bool() const noexcept { return compressor != nullptr; }

  /// Shortens pieces to `most` elements. Error Unsupported if the method's blocks are longer.
  void limit_piece(std::size_t most);

  /// Most bytes that `count` elements take. Methods of a fixed size take exactly so many.
  std::size_t room(std::size_t count) const;

  /// What draws depend on when `sender`, a rank of `op`, encodes the elements from `first` on.
  SliceContext context(const Operation& op, int sender, std::size_t first) const;

  /// Encodes input[count] into `out`, which has room(count) and is aligned to 8 bytes. Returns
  /// the bytes written. Any thread.
  std::size_t encode(const void* input, std::size_t count, SliceContext context,
                     std::span<std::byte> out) const;

  /// Decodes `bytes`, which are aligned to 8, into output[count]. Error Protocol, with anything in
  /// the output, unless they are the payloads of so many elements and no more. Any thread.
  void decode(std::span<const std::byte> bytes, SliceContext context, void* output,
              std::size_t count) const;
};

/// The elements of a call, or of a slice of it, in host memory.
struct CodedRun {
  Coding coding;
  const void* input = nullptr;
  void* output = nullptr;
  std::size_t count = 0;   ///< of each rank
  std::size_t first = 0;   ///< where a slice begins in its tensor: a multiple of coding.piece
  bool may_spoil = false;  ///< as Reduction::may_spoil
};

/// As all_gather(). Every rank decodes its own payloads, too.
Task<> compressed_all_gather(Operation& op, CodedRun run);

/// As send() and receive(). While a part travels, the next one is encoded.
Task<> compressed_send(Operation& op, CodedRun run, int peer);
Task<> compressed_receive(Operation& op, CodedRun run, int peer);

}  // namespace tersum::runtime
