// What stands between a slice's elements and its messages, where the elements are: host or device.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "src/exchange/slice_job.hpp"

namespace tersum::runtime {

/// A run of whole blocks or tiles of one part (the part's last block may be short), or a
/// panel: some adjacent columns of all its rows.
struct Piece {
  const SlicePart* part;
  std::size_t begin;  ///< element inside the part
  std::size_t count;
  std::size_t at;  ///< element inside the slice
  /// The columns of a panel, of which `begin` is the first. Otherwise 0.
  std::uint32_t panel_width = 0;

  bool is_panel() const noexcept { return panel_width != 0; }
  std::uint32_t columns() const noexcept {
    return is_panel() ? panel_width : part->context.columns;
  }
  /// The elements of the part that lie between two of its rows.
  std::uint32_t row_gap() const noexcept { return part->context.columns - columns(); }
};

using Pieces = std::vector<Piece>;

/// Which pieces each rank owns: the slice's blocks, in order, shared out evenly. Equal on all
/// ranks. The owner of a relayed slice gets none. A matrix is cut between its tiles, so its shares
/// are even only on average over the slices. One with few and large tiles is cut into panels.
std::vector<Pieces> share_out(const SliceJob& job, int ranks);
/// Returns whether an exchange of `ranks` ranks cuts a part of the job into panels.
bool has_panels(const SliceJob& job, int ranks);
/// The same as share_out() above, without panels, in blocks of `block` elements; 0: parts are not cut.
std::vector<Pieces> share_out(const SliceJob& job, int ranks, std::size_t block);

/// The job of the same parts in host memory: elements of `dtype` that lie one after the other, and
/// room for as many results.
SliceJob packed_job(const SliceJob& job, DType dtype, std::span<const std::byte> elements,
                    std::span<std::byte> results);

/// Every part as one piece.
Pieces whole_parts(const SliceJob& job);

/// Payloads in messages lie one after the other, each at a multiple of 16 bytes, as kernels
/// want them.
constexpr std::size_t payload_stride(std::size_t bytes) noexcept {
  return (bytes + 15) / 16 * 16;
}

/// Bytes of a message that holds a payload of each piece, at most.
std::size_t room_for(const Compressor& compressor, std::span<const Piece> pieces);

/// The same of their bodies, without headers and gaps.
std::size_t bodies_of(const Compressor& compressor, std::span<const Piece> pieces);

/// A message's bytes, where messages lie one after the other.
constexpr std::size_t message_stride(std::size_t bytes) noexcept {
  return (bytes + 63) / 64 * 64;
}

/// Sparse merge: true if payloads go to everybody as they are, which is equal on all ranks.
bool merges_payloads(const SliceJob& job, int ranks);

/// Recompress: true if the ranks take each other's payloads, in place of a sum that is encoded again.
bool swaps_payloads(const SliceJob& job, int ranks);

/// Returns the magnitude to which finite results are clamped before they are rounded to the job's
/// dtype. It is infinite unless only the noise of `lean` can make a result overflow.
float saturation_limit(const SliceJob& job, int ranks);

/// What a user should know of a sparse method whose payloads do not; empty for all others.
std::string note_on_sums(const SliceJob& job, int ranks);

/// The strides of all messages that exchange_messages() asks its codec for, as `rank` of `ranks`.
std::size_t message_bytes(const SliceJob& job, int ranks, int rank);

/// Keeps to message_bytes(): where each message lies, one after the other.
class MessagePlan {
 public:
  MessagePlan(const SliceJob& job, int ranks, int rank)
      : slice_(job.slice), bytes_(message_bytes(job, ranks, rank)) {}

  std::size_t bytes() const noexcept { return bytes_; }
  /// Offset of the next message. Error Internal if it is not one of the plan.
  std::size_t place(std::size_t message);

 private:
  std::uint32_t slice_;
  std::size_t bytes_;
  std::size_t used_ = 0;
};

/// The number by which the random draws of the operation's rank `rank` are keyed: its world rank, or
/// the number of the host that it stands for.
std::uint32_t encoder_of(const Operation& op, const SliceJob& job, int rank);

/// Who encodes `piece`, and from where on.
SliceContext context_of(const Piece& piece, std::uint32_t encoder);

/// The payload that starts at `offset` in `bytes`: its extent is in its header, which is checked
/// against what is there. Error Protocol names `rank`, the sender.
std::span<const std::byte> payload_at(std::span<const std::byte> bytes, std::size_t offset,
                                      int rank);

/// A message of payloads that has arrived.
struct PayloadMessage {
  std::span<const std::byte> bytes;
  int sender = 0;             ///< group rank
  std::uint32_t encoder = 0;  ///< SliceContext::rank of who encoded it
};

/// One slice's way between memory and messages. It works on the slice's elements as fp32 `values`
/// of its own; messages are host memory. Steps follow each other; a step is over when it has been
/// awaited. Nothing but the parts' results is written.
class PayloadCodec {
 public:
  virtual ~PayloadCodec() = default;

  /// Host memory for a message, valid as long as the operation. message_bytes() knows all of them.
  virtual std::span<std::byte> message(std::size_t bytes) = 0;

  // Linear: bodies of payloads, without their headers, one after the other.
  virtual Task<std::span<const std::byte>> encode_bodies() = 0;
  /// Decodes `bodies`, laid out alike, into the results.
  virtual Task<> decode_bodies(std::span<const std::byte> bodies) = 0;

  // Payloads of pieces. Each call does all that can be done at once, while the elements are in the
  // cache.
  /// Encodes the gradients' elements of all `shares`, of which this codec sees each element once, to
  /// a message each. Those shrink to the bytes written.
  virtual Task<> encode(std::span<const Pieces> shares,
                        std::span<std::span<std::byte>> messages) = 0;
  /// Frees the memory of the values after encode(). Only store_sum() may follow.
  virtual void free_values() = 0;
  /// The parts' results become such a sum; elements that no payload has are 0.
  virtual Task<> store_sum(std::span<const PayloadMessage> payloads) = 0;
  /// The parts' results become these fp32 values, one after the other.
  virtual Task<> store_values(std::span<const std::byte> values) = 0;

  /// Whether the results are finite, if it has looked at them.
  virtual std::optional<bool> finite() const noexcept { return std::nullopt; }
};

/// A codec that also takes elements as they are, and encodes sums again.
class SliceCodec : public PayloadCodec {
 public:
  // Dense slices: elements travel as they are.
  /// The elements of all parts, one part after the other.
  virtual Task<std::span<const std::byte>> gather() = 0;
  /// Where their sums go; then scatter() brings those to the results.
  virtual std::span<std::byte> sums() = 0;
  virtual Task<> scatter() = 0;

  // Recompress: the owners of shares add payloads up.
  /// The job's reducer encodes the sum of `payloads` in their order, or the average if that is asked for.
  /// Values of `pieces` may change. Returns the bytes written to `out`.
  virtual Task<std::size_t> encode_sum(std::span<const Piece> pieces,
                                       std::span<const PayloadMessage> payloads,
                                       std::span<std::byte> out) = 0;
  /// The results of each of the `shares` become what the job's reducer has encoded to its payload.
  /// If the job is relayed, that is added to this rank's own elements, or their part of an average.
  virtual Task<> store(std::span<const Pieces> shares,
                       std::span<const PayloadMessage> payloads) = 0;
};

/// For slices in host memory; computes on the engine's pool. `job` outlives it.
std::unique_ptr<SliceCodec> make_host_codec(Operation& op, const SliceJob& job);

}  // namespace tersum::runtime
