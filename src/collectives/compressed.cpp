#include "src/collectives/compressed.hpp"

#include <algorithm>
#include <cstring>
#include <limits>
#include <string>
#include <vector>

#include "compressors/kernels/convert.hpp"
#include "compressors/rules.hpp"
#include "compressors/wire/hash.hpp"
#include "src/collectives/collectives.hpp"

namespace tersum::runtime {
namespace {

/// Elements of a payload: as fp32 they stay in the cache.
constexpr std::size_t kCodedPiece = std::size_t{1} << 16;
/// So many payloads make one message of a send.
constexpr std::size_t kPiecesOfMessage = 8;
constexpr std::uint64_t kDecodedHop = 1, kFirstPayloadHop = 2;

constexpr std::size_t padded_payload(std::size_t bytes) noexcept {
  return (bytes + 7) / 8 * 8;
}

[[noreturn]] void refuse_spec(std::string_view spec, const std::string& why) {
  throw Error(Code::InvalidArgument, "compressor \"" + std::string(spec) + "\" " + why);
}

/// True for methods that choose elements without looking at them, and so could drop a NaN.
bool chooses_blindly(const CompressorTraits& traits) noexcept {
  return traits.sparse && traits.aggregation == Aggregation::Linear;
}

/// The payload that `bytes` begin with.
std::span<const std::byte> first_payload(std::span<const std::byte> bytes) {
  PayloadHeader header{};
  if (bytes.size() < sizeof(header)) throw Error(Code::Protocol, "a header is cut off");
  std::memcpy(&header, bytes.data(), sizeof(header));
  const std::size_t size = sizeof(header) + header.body_bytes;
  if (padded_payload(size) > bytes.size())
    throw Error(Code::Protocol, "a body is longer than the message");
  return bytes.first(size);
}

/// The bytes of each rank's payloads. Ranks tell each other, unless the size is fixed.
Task<std::vector<std::size_t>> gather_sizes(Operation& op, const Coding& coding, std::size_t own,
                                            std::size_t room) {
  const auto ranks = static_cast<std::size_t>(op.size());
  if (coding.compressor->traits().fixed_size) co_return std::vector<std::size_t>(ranks, room);
  const auto words = op.scratch(ranks * sizeof(std::uint64_t));
  const auto word = op.scratch(sizeof(std::uint64_t));
  std::memcpy(word.data(), &own, word.size());
  const std::vector<std::size_t> ones(ranks, 1);
  Task<> telling = all_gather(op, word.data(), words.data(), ones, DType::Int64, true);
  co_await telling;
  op.begin_phase();
  std::vector<std::size_t> sizes(ranks);
  std::memcpy(sizes.data(), words.data(), words.size());
  for (std::size_t r = 0; r < ranks; ++r) {
    if (sizes[r] <= room && sizes[r] == padded_payload(sizes[r])) continue;
    const int rank = op.world(static_cast<int>(r));
    throw Error(Status(Code::Protocol,
                       "rank " + std::to_string(rank) + " announces " + std::to_string(sizes[r]) +
                           " bytes of payloads, which is no multiple of 8 up to " +
                           std::to_string(room),
                       {}, rank));
  }
  co_return sizes;
}

/// Where a call decodes to: its output, or room from which that is filled when all is well.
std::span<std::byte> decoding_room(Operation& op, const CodedRun& run, std::size_t bytes) {
  return run.may_spoil ? std::span(static_cast<std::byte*>(run.output), bytes) : op.scratch(bytes);
}

Task<> hand_over_decoded(Operation& op, std::span<const std::byte> decoded, void* output) {
  if (decoded.empty() || decoded.data() == output) co_return;
  auto copy =
      op.compute(decoded.size(), [&] { std::memcpy(output, decoded.data(), decoded.size()); });
  co_await copy;
}

/// One at least: it carries the signature, by which the two ends agree.
std::size_t messages_of(const CodedRun& run) noexcept {
  const std::size_t step = run.coding.piece * kPiecesOfMessage;
  return std::max<std::size_t>(1, (run.count + step - 1) / step);
}

}  // namespace

Coding Coding::of(std::string_view spec, DType dtype) {
  if (spec.empty()) return {};
  auto compressor = make_compressor(spec);
  const std::string canonical = compressor->spec();
  if (canonical == "none") return {};
  if (const std::string why = compressors::state_of(*compressor); !why.empty())
    refuse_spec(spec, why +
                          ", which only a GradientExchange can do. Use a method without state, "
                          "such as \"preset:lean\" or \"qint:bits=8\"");
  if (!compressors::compressible(dtype))
    refuse_spec(spec, "takes fp32, bf16 and fp16, not " + std::string(to_string(dtype)) +
                          ": leave the compressor out");
  const std::size_t block = std::max<std::size_t>(1, compressor->traits().block_count);
  return {.compressor = std::move(compressor),
          .dtype = dtype,
          .digest = compressors::key_hash(canonical) | 1U,
          .piece = std::max(block, kCodedPiece / block * block),
          .spec = std::string(spec)};
}

void Coding::limit_piece(std::size_t most) {
  const std::size_t block = std::max<std::size_t>(1, compressor->traits().block_count);
  if (block > most)
    throw Error(Code::Unsupported, "compressor \"" + compressor->spec() + "\" has blocks of " +
                                       std::to_string(block) + " elements, and this call on GPU " +
                                       "memory has room for " + std::to_string(most) +
                                       ": choose smaller blocks");
  piece = std::min(piece, most / block * block);
}

std::size_t Coding::room(std::size_t count) const {
  const std::size_t rest = count % piece;
  return count / piece * padded_payload(compressor->max_payload_bytes(piece)) +
         (rest == 0 ? 0 : padded_payload(compressor->max_payload_bytes(rest)));
}

SliceContext Coding::context(const Operation& op, int sender, std::size_t first) const {
  // Messages are numbered by pair, so the pair tells their draws apart.
  return {.seed = seed,
          .step = op.number(),
          .key = op.signature().kind == CallKind::PointToPoint ? op.pair() : 0,
          .offset = first,
          .rank = static_cast<std::uint32_t>(op.world(sender))};
}

std::size_t Coding::encode(const void* input, std::size_t count, SliceContext context,
                           std::span<std::byte> out) const {
  std::vector<float> floats;
  std::size_t written = 0;
  for (std::size_t done = 0; done < count; done += piece, context.offset += piece) {
    const std::size_t length = std::min(piece, count - done);
    const void* const from = static_cast<const std::byte*>(input) + done * element_bytes(dtype);
    std::span<const float> values;
    if (chooses_blindly(compressor->traits()) && !compressors::all_finite(dtype, from, length)) {
      floats.assign(length, std::numeric_limits<float>::quiet_NaN());
      values = floats;
    } else if (dtype != DType::Float32) {
      floats.resize(length);
      compressors::to_float(dtype, from, floats.data(), length);
      values = floats;
    } else {
      values = {static_cast<const float*>(from), length};
    }
    const auto payload = out.subspan(written);
    const std::size_t bytes = compressor->compress(
        values, context, nullptr, payload.first(compressor->max_payload_bytes(length)));
    std::ranges::fill(payload.first(padded_payload(bytes)).subspan(bytes), std::byte{0});
    written += padded_payload(bytes);
  }
  return written;
}

void Coding::decode(std::span<const std::byte> bytes, SliceContext context, void* output,
                    std::size_t count) const try {
  const bool narrows = dtype != DType::Float32;
  std::vector<float> floats(narrows ? std::min(piece, count) : 0);
  for (std::size_t done = 0; done < count; done += piece, context.offset += piece) {
    const std::size_t length = std::min(piece, count - done);
    void* const to = static_cast<std::byte*>(output) + done * element_bytes(dtype);
    const auto payload = first_payload(bytes);
    compressor->decompress(payload, context,
                           {narrows ? floats.data() : static_cast<float*>(to), length});
    if (narrows) compressors::from_float(floats.data(), dtype, to, length);
    bytes = bytes.subspan(padded_payload(payload.size()));
  }
  if (!bytes.empty())
    throw Error(Code::Protocol, std::to_string(bytes.size()) + " bytes follow the last payload");
} catch (const Error& error) {
  const auto sender = static_cast<int>(context.rank);
  throw Error(Status(error.code(),
                     "payload of rank " + std::to_string(sender) + ": " + error.status().message(),
                     {}, sender));
}

Task<> compressed_all_gather(Operation& op, CodedRun run) {
  const Coding& coding = run.coding;
  const auto ranks = static_cast<std::size_t>(op.size());
  const std::size_t part = run.count * element_bytes(coding.dtype), room = coding.room(run.count);
  std::vector<SliceContext> contexts;
  contexts.reserve(ranks);
  for (int r = 0; r < op.size(); ++r) contexts.push_back(coding.context(op, r, run.first));

  const auto own = op.scratch(room);
  std::size_t own_bytes = 0;
  auto encoding = op.compute(part, [&] {
    own_bytes =
        coding.encode(run.input, run.count, contexts[static_cast<std::size_t>(op.rank())], own);
  });
  co_await encoding;

  auto telling = gather_sizes(op, coding, own_bytes, room);
  const std::vector<std::size_t> sizes = co_await telling;
  std::size_t total = 0;
  for (const std::size_t size : sizes) total += size;
  const auto gathered = op.scratch(total);
  Task<> moving = all_gather(op, own.data(), gathered.data(), sizes, DType::UInt8, true);
  co_await moving;

  const auto decoded = decoding_room(op, run, ranks * part);
  auto decoding = op.compute(decoded.size(), [&] {
    for (std::size_t r = 0, at = 0; r < ranks; at += sizes[r], ++r)
      coding.decode(gathered.subspan(at, sizes[r]), contexts[r], decoded.data() + r * part,
                    run.count);
  });
  co_await decoding;
  Task<> handing = hand_over_decoded(op, decoded, run.output);
  co_await handing;
}

Task<> compressed_send(Operation& op, CodedRun run, int peer) {
  const Coding& coding = run.coding;
  const std::size_t element = element_bytes(coding.dtype), step = coding.piece * kPiecesOfMessage;
  Transfer decoded = op.receive(peer, kDecodedHop, {});
  std::vector<Transfer> sends;
  for (std::size_t i = 0; i < messages_of(run); ++i) {
    const std::size_t first = i * step, count = std::min(step, run.count - first);
    const SliceContext context = coding.context(op, op.rank(), first);
    const auto room = op.scratch(coding.room(count));
    std::size_t bytes = 0;
    auto encoding = op.compute(count * element, [&] {
      bytes = coding.encode(static_cast<const std::byte*>(run.input) + first * element, count,
                            context, room);
    });
    co_await encoding;
    sends.push_back(op.send(peer, kFirstPayloadHop + i, read_view(room.data(), 0, bytes)));
  }
  for (auto& transfer : sends) co_await transfer;
  co_await decoded;
}

Task<> compressed_receive(Operation& op, CodedRun run, int peer) {
  const Coding& coding = run.coding;
  const std::size_t element = element_bytes(coding.dtype), step = coding.piece * kPiecesOfMessage;
  const auto count_of = [&](std::size_t i) { return std::min(step, run.count - i * step); };
  std::vector<std::span<std::byte>> rooms;
  std::vector<Transfer> receives;
  for (std::size_t i = 0; i < messages_of(run); ++i) {
    rooms.push_back(op.scratch(coding.room(count_of(i))));
    receives.push_back(
        op.receive(peer, kFirstPayloadHop + i, write_view(rooms[i].data(), 0, rooms[i].size())));
  }
  const auto decoded = decoding_room(op, run, run.count * element);
  for (std::size_t i = 0; i < receives.size(); ++i) {
    Transfer& arriving = receives[i];
    const std::size_t bytes = co_await arriving;
    const SliceContext context = coding.context(op, peer, i * step);
    auto decoding = op.compute(count_of(i) * element, [&] {
      coding.decode(rooms[i].first(bytes), context, decoded.data() + i * step * element,
                    count_of(i));
    });
    co_await decoding;
  }
  Transfer told = op.send(peer, kDecodedHop, {});
  co_await told;
  Task<> handing = hand_over_decoded(op, decoded, run.output);
  co_await handing;
}

}  // namespace tersum::runtime
