// What randomk and randomblock have in common: all ranks know which elements are sent, so that only
// values travel.
#pragma once

#include <cstddef>
#include <memory>
#include <span>
#include <string>

#include "compressors/methods.hpp"
#include "compressors/recipe.hpp"
#include "compressors/sparse_method.hpp"

namespace tersum::compressors {

/// Sends the elements Places(context, count).at(j) for j = 0, 1, ..., as many as the keep rule says.
///
///   byte 0    PayloadHeader (16 bytes), flags 0
///   byte 16   their values, fp32, multiplied with count / k if `unbiased`
template <class Places>
class KnownPlaces final : public SparseMethod<KnownPlaces<Places>>,
                          public ValueSource,
                          public SparseCoder,
                          public HasRecipe {
  using Base = SparseMethod<KnownPlaces<Places>>;

 public:
  KnownPlaces(std::string_view name, std::uint16_t id, KeepRule rule, bool unbiased)
      : Base({.name = name,
              .wire_id = id,
              .bias = unbiased ? Bias::Unbiased : Bias::Contractive,
              .aggregation = Aggregation::Linear,
              .block_count = 0,
              .randomised = true,
              .sparse = true,
              .feeds_back = !unbiased},
             std::string(name) + ":" + to_string(rule) +
                 ",scale=" + (unbiased ? "unbiased" : "none"),
             rule),
        unbiased_(unbiased) {}

  std::size_t max_payload_bytes(std::size_t count) const override {
    return kHeaderBytes + most_values(count) * sizeof(float);
  }

  std::size_t compress(std::span<const float> input, const SliceContext& context, CompressorState*,
                       std::span<std::byte> payload) const override {
    const Places places(context, input.size());
    return write(input.size(), payload, [&](std::size_t j) { return input[places.at(j)]; });
  }

  Rounds encode(Encoding& call) const override {
    const Places places(call.context, call.x.size());
    Entries sent(most_values(call.x.size()));
    for (std::size_t j = 0; j < sent.size(); ++j)
      sent[j].position = static_cast<std::uint32_t>(places.at(j));
    call.passes.pick(call.x, sent);
    while (call.passes.are_pending()) co_yield kWaitForPasses;
    call.payload = call.payload.first(
        write(call.x.size(), call.payload, [&](std::size_t j) { return sent[j].value; }));
  }
  Entries entries_in(std::span<const std::byte> payload, const SliceContext& context,
                     std::size_t count) const override {
    return this->read_entries(payload, context, count);
  }
  PassLimits limits(std::size_t count) const override { return {most_values(count)}; }

  std::size_t value_offset() const noexcept override { return 0; }
  std::size_t value_count(std::span<const std::byte>, std::size_t count) const override {
    return most_values(count);
  }
  std::size_t most_values(std::size_t count) const override { return this->rule_.kept(count); }

  class Reader {
   public:
    Reader(const Places& places, std::size_t kept, const std::byte* values)
        : places_(places), kept_(kept), values_(values) {}
    std::size_t kept() const { return kept_; }
    float next(std::size_t& index) {
      index = places_.at(read_);
      return load<float>(values_, read_++);
    }

   private:
    Places places_;
    std::size_t kept_, read_ = 0;
    const std::byte* values_;
  };

  Reader open(std::span<const std::byte> payload, const SliceContext& context,
              std::size_t count) const {
    const std::size_t kept = most_values(count);
    const auto body = checked_body(this->traits(), 0, count, kept * sizeof(float), payload);
    return Reader(Places(context, count), kept, body.data());
  }

  void describe(Recipe& recipe) const override { recipe.keep = this->rule_; }

 private:
  /// value(j): the element at the j-th place.
  template <class Value>
  std::size_t write(std::size_t count, std::span<std::byte> payload, const Value& value) const {
    const std::size_t kept = most_values(count);
    const auto body = begin_payload(this->traits(), 0, count, kept * sizeof(float), payload);
    const float factor =
        unbiased_ && kept > 0
            ? static_cast<float>(static_cast<double>(count) / static_cast<double>(kept))
            : 1.0f;
    for (std::size_t j = 0; j < kept; ++j) store(body.data(), j, factor * value(j));
    return kHeaderBytes + body.size();
  }

  bool unbiased_;
};

template <class Places>
std::shared_ptr<const Compressor> make_known_places(std::string_view name, std::uint16_t id,
                                                    SpecParameters& parameters) {
  const KeepRule rule = get_keep_rule(parameters);
  const bool unbiased = parameters.get_choice("scale", "none", {"none", "unbiased"}) == "unbiased";
  return std::make_shared<KnownPlaces<Places>>(name, id, rule, unbiased);
}

}  // namespace tersum::compressors
