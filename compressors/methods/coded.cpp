#include "compressors/methods/coded.hpp"

#include <string>
#include <vector>

#include "compressors/around_method.hpp"
#include "compressors/recipe.hpp"
#include "compressors/selection/sparse_coder.hpp"
#include "compressors/state/carried.hpp"
#include "compressors/wire/payload.hpp"

namespace tersum::compressors {
namespace {

constexpr std::uint8_t kCoded = 0x80;
constexpr std::size_t kSizeBytes = sizeof(std::uint32_t);

class Coded : public Compressor, public SecondStage, public HasRecipe {
 public:
  Coded(std::shared_ptr<const Compressor> base, std::shared_ptr<const BodyCode> code,
        std::string_view decorator)
      : base_(std::move(base)), code_(std::move(code)), traits_(base_->traits()) {
    spec_ = base_->spec() + std::string(decorator);
    traits_.fixed_size = false;
    // What is called none is sent without a payload.
    if (traits_.name == "none") traits_.name = "lossless";
    // Coded bodies cannot be added.
    if (traits_.aggregation == Aggregation::Linear) {
      traits_.aggregation =
          traits_.block_count == 0 ? Aggregation::SparseMerge : Aggregation::Recompress;
    }
  }

  const CompressorTraits& traits() const noexcept override { return traits_; }
  std::string spec() const override { return spec_; }
  std::size_t max_payload_bytes(std::size_t count) const override {
    return base_->max_payload_bytes(count);
  }
  std::size_t column_bytes(std::size_t count, std::uint32_t columns) const override {
    return base_->column_bytes(count, columns);
  }
  std::unique_ptr<CompressorState> make_state(std::size_t count) const override {
    return base_->make_state(count);
  }

  std::size_t compress(std::span<const float> input, const SliceContext& context,
                       CompressorState* state, std::span<std::byte> payload) const override {
    return pack(payload.first(base_->compress(input, context, state, payload)), input.size());
  }

  std::size_t pack_plain(std::span<std::byte> payload, std::size_t count) const override {
    return pack(payload.first(pack_payload(*base_, payload, count)), count);
  }
  void unpack_plain(std::span<const std::byte> payload, std::size_t count, std::uint32_t columns,
                    std::span<std::byte> plain) const override {
    std::vector<std::byte> room;
    unpack_payload(*base_, decoded(payload, count, columns, room), count, columns, plain);
  }

  /// Codes a payload of the base in its place; returns its size.
  std::size_t pack(std::span<std::byte> payload, std::size_t count) const {
    const std::size_t bytes = payload.size();
    const auto body = payload.subspan(kHeaderBytes, bytes - kHeaderBytes);
    if (body.size() <= kSizeBytes) return bytes;
    const auto room = std::make_unique_for_overwrite<std::byte[]>(body.size());
    const std::span coded(room.get(), body.size() - kSizeBytes - 1);
    const std::size_t size = code_->pack(body, count, coded);
    if (size > coded.size()) return bytes;
    auto header = load<PayloadHeader>(payload.data());
    header.flags |= kCoded;
    const std::uint32_t body_bytes = header.body_bytes;
    header.body_bytes = static_cast<std::uint32_t>(kSizeBytes + size);
    store(payload.data(), 0, header);
    store(body.data(), 0, body_bytes);
    std::copy_n(coded.data(), size, body.data() + kSizeBytes);
    return kHeaderBytes + kSizeBytes + size;
  }

  void decompress(std::span<const std::byte> payload, const SliceContext& context,
                  std::span<float> output) const override {
    std::vector<std::byte> room;
    base_->decompress(decoded(payload, output.size(), context.columns, room), context, output);
  }
  void decompress_add(std::span<const std::byte> payload, const SliceContext& context, float scale,
                      std::span<float> accumulator) const override {
    std::vector<std::byte> room;
    base_->decompress_add(decoded(payload, accumulator.size(), context.columns, room), context,
                          scale, accumulator);
  }
  void clear_sent(std::span<const std::byte> payload, const SliceContext& context,
                  std::span<float> values) const override {
    if (!traits_.sparse) return;
    std::vector<std::byte> room;
    base_->clear_sent(decoded(payload, values.size(), context.columns, room), context, values);
  }

  /// The payload of the base: `payload` itself if it is not coded, else made in `room`.
  std::span<const std::byte> decoded(std::span<const std::byte> payload, std::size_t count,
                                     std::uint32_t columns, std::vector<std::byte>& room) const {
    if (payload.size() < kHeaderBytes) return payload;
    auto header = load<PayloadHeader>(payload.data());
    if ((header.flags & kCoded) == 0) return payload;
    CompressorTraits traits = traits_;
    traits.wire_version = header.wire_version;  // The base decides which versions it decodes.
    const auto body = checked_body(traits, header.flags, count, header.body_bytes, payload);
    const std::size_t most = base_->payload_room(count, columns) - kHeaderBytes;
    const std::size_t size = body.size() < kSizeBytes ? most + 1 : load<std::uint32_t>(body.data());
    if (size > most) refuse_payload(traits_, "the size of the coded body is wrong");
    room.resize(kHeaderBytes + size);
    if (!code_->unpack(body.subspan(kSizeBytes), count, std::span(room).subspan(kHeaderBytes))) {
      refuse_payload(traits_, "the body is no code of one");
    }
    header.flags &= static_cast<std::uint8_t>(~kCoded);
    header.body_bytes = static_cast<std::uint32_t>(size);
    store(room.data(), 0, header);
    return room;
  }

  void describe(Recipe& recipe) const override { recipe = recipe_of(*base_); }

 protected:
  std::shared_ptr<const Compressor> base_;
  std::shared_ptr<const BodyCode> code_;
  CompressorTraits traits_;
  std::string spec_;
};

/// Feedback learns from the base what is lost, and need not undo the code.
class CodedInPieces final : public Coded, public PiecewiseMethod {
 public:
  using Coded::Coded;
  std::size_t compress_carried(std::size_t count, const SliceContext& context,
                               std::span<std::byte> payload, Carried& carried) const override {
    const auto& pieces = dynamic_cast<const PiecewiseMethod&>(*base_);
    return pack(payload.first(pieces.compress_carried(count, context, payload, carried)), count);
  }
};

/// On a GPU, too, the base passes over the gradient, and the code is the host's work.
class CodedSparse final : public Coded, public SparseCoder {
 public:
  using Coded::Coded;
  Rounds encode(Encoding& call) const override {
    for (Rounds rounds = sparse().encode(call); rounds.next();) co_yield rounds.round();
    call.payload = call.payload.first(pack(call.payload, call.x.size()));
  }
  Entries entries_in(std::span<const std::byte> payload, const SliceContext& context,
                     std::size_t count) const override {
    std::vector<std::byte> room;
    return sparse().entries_in(decoded(payload, count, context.columns, room), context, count);
  }
  PassLimits limits(std::size_t count) const override { return sparse().limits(count); }
  bool zeros_are_sent() const override { return sparse().zeros_are_sent(); }

 private:
  const SparseCoder& sparse() const { return dynamic_cast<const SparseCoder&>(*base_); }
};

const SecondStage* stage_in(const Compressor& method) {
  const auto* around = dynamic_cast<const AroundMethod*>(&method);
  return around != nullptr ? stage_in(around->base()) : dynamic_cast<const SecondStage*>(&method);
}

}  // namespace

std::size_t pack_payload(const Compressor& method, std::span<std::byte> payload,
                         std::size_t count) {
  const SecondStage* const stage = stage_in(method);
  return stage != nullptr ? stage->pack_plain(payload, count) : payload.size();
}

void unpack_payload(const Compressor& method, std::span<const std::byte> payload, std::size_t count,
                    std::uint32_t columns, std::span<std::byte> plain) {
  if (const SecondStage* const stage = stage_in(method))
    return stage->unpack_plain(payload, count, columns, plain);
  if (payload.size() != plain.size()) refuse_payload(method.traits(), "its size is wrong");
  std::ranges::copy(payload, plain.begin());
}

std::shared_ptr<const Compressor> with_body_code(std::shared_ptr<const Compressor> base,
                                                 std::shared_ptr<const BodyCode> code,
                                                 std::string_view decorator) {
  if (dynamic_cast<const Coded*>(stage_in(*base)) != nullptr) {
    throw Error(Code::InvalidArgument, base->spec() + ": its payloads are coded already; remove '" +
                                           std::string(decorator) + "'");
  }
  if (dynamic_cast<const PiecewiseMethod*>(base.get()) != nullptr)
    return std::make_shared<CodedInPieces>(std::move(base), std::move(code), decorator);
  if (dynamic_cast<const SparseCoder*>(base.get()) != nullptr)
    return std::make_shared<CodedSparse>(std::move(base), std::move(code), decorator);
  return std::make_shared<Coded>(std::move(base), std::move(code), decorator);
}

}  // namespace tersum::compressors
