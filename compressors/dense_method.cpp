#include "compressors/dense_method.hpp"

#include <algorithm>
#include <array>
#include <vector>

#include "compressors/kernels/kernels.hpp"

namespace tersum::compressors {

void DenseMethod::check(const std::byte*, std::size_t) const {}

std::span<std::byte> DenseMethod::begin(std::size_t count, std::span<std::byte> payload) const {
  return begin_payload(traits_, flags_, count, body_bytes(count), payload);
}

std::size_t DenseMethod::compress(std::span<const float> input, const SliceContext& context,
                                  CompressorState*, std::span<std::byte> payload) const {
  const auto body = begin(input.size(), payload);
  encode(input, context, body.data(), input.size(), 0);
  return kHeaderBytes + body.size();
}

std::size_t DenseMethod::piece_count(std::size_t count) const noexcept {
  if (traits_.block_count == 0) return std::max<std::size_t>(1, count);
  return std::max<std::size_t>(1, kChunk / traits_.block_count) * traits_.block_count;
}

std::size_t DenseMethod::compress_carried(std::size_t count, const SliceContext& context,
                                          std::span<std::byte> payload, Carried& carried) const {
  const auto body = begin(count, payload);
  const std::size_t step = piece_count(count);
  alignas(64) std::array<float, 2 * kChunk> room;
  std::vector<float> more(step > kChunk ? 2 * step : 0);
  float* const sums = more.empty() ? room.data() : more.data();
  for (std::size_t first = 0; first < count; first += step) {
    const std::span<float> sum(sums, std::min(step, count - first)),
        arrived(sums + step, sum.size());
    std::optional<PlainSum> plain = carried.plain_sum(first);
    if (plain && plain->kept != plain->factor) {
      plain->whole = arrived.data();
      if (kernels::add_and_measure(plain->gradient, plain->kept, plain->residual, arrived.data(),
                                   sum.size()) >= kHuge)
        plain.reset();
    }
    if (plain && encode_plain_sum(*plain, sum, context, body.data(), count, first)) continue;
    carried.add(first, sum);
    encode(sum, context, body.data(), count, first);
    decode(body.data(), count, first, arrived);
    carried.keep(first, sum, arrived.data());
  }
  return kHeaderBytes + body.size();
}

const std::byte* DenseMethod::checked(std::span<const std::byte> payload, std::size_t count) const {
  const auto body = checked_body(traits_, flags_, count, body_bytes(count), payload);
  check(body.data(), count);
  return body.data();
}

void DenseMethod::decompress(std::span<const std::byte> payload, const SliceContext&,
                             std::span<float> output) const {
  const std::byte* body = checked(payload, output.size());
  decode(body, output.size(), 0, output);
}

void DenseMethod::decompress_add(std::span<const std::byte> payload, const SliceContext&,
                                 float scale, std::span<float> accumulator) const {
  decode_add(checked(payload, accumulator.size()), accumulator.size(), 0, scale, accumulator);
}

void DenseMethod::decode_add(const std::byte* body, std::size_t count, std::size_t first,
                             float scale, std::span<float> accumulator) const {
  alignas(64) std::array<float, kChunk> staged;
  for (std::size_t done = 0; done < accumulator.size(); done += kChunk) {
    const std::size_t take = std::min(kChunk, accumulator.size() - done);
    decode(body, count, first + done, std::span(staged).first(take));
    kernels::add_scaled(accumulator.data() + done, scale, staged.data(), take);
  }
}

class DenseMethod::Runs final : public RunDecoder {
 public:
  static_assert(kRun % kChunk == 0);

  Runs(const DenseMethod& method, const std::byte* body, std::size_t count)
      : method_(method), body_(body), count_(count) {}
  void write_next(std::span<float> output) override {
    method_.decode(body_, count_, first_, output);
    first_ += output.size();
  }
  void add_next(std::span<float> output) override {
    method_.decode_add(body_, count_, first_, 1, output);
    first_ += output.size();
  }

 private:
  const DenseMethod& method_;
  const std::byte* body_;
  std::size_t count_, first_ = 0;
};

std::unique_ptr<RunDecoder> DenseMethod::open_runs(std::span<const std::byte> payload,
                                                   const SliceContext&, std::size_t count) const {
  return std::make_unique<Runs>(*this, checked(payload, count), count);
}

}  // namespace tersum::compressors
