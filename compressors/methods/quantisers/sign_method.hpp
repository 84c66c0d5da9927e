// Base of the methods that send the sign of each element, and for each block what the two signs stand for.
#pragma once

#include <algorithm>
#include <cstddef>
#include <span>
#include <utility>

#include "compressors/dense_method.hpp"
#include "compressors/kernels/kernels.hpp"
#include "compressors/wire/block_scales.hpp"

namespace tersum::compressors {

/// The sign bits end the body.
class SignMethod : public DenseMethod {
 protected:
  using DenseMethod::DenseMethod;

  /// What a clear and a set bit of a block stand for.
  virtual std::pair<float, float> values_of(const std::byte* body, std::size_t block) const = 0;

  const BlockLayout layout_{traits().block_count, 1};

 private:
  bool encode_plain_sum(const PlainSum& from, std::span<float> sum, const SliceContext& context,
                        std::byte* body, std::size_t count, std::size_t first) const final {
    if (kernels::add_and_measure(from.gradient, from.factor, from.residual, sum.data(),
                                 sum.size()) >= kHuge)
      return false;
    encode(sum, context, body, count, first);
    const std::size_t block = layout_.block;
    for (std::size_t at = 0, b = first / block; at < sum.size(); at += block, ++b) {
      const auto [if_clear, if_set] = values_of(body, b);
      kernels::subtract_by_sign(&sum[at], if_clear, if_set, std::min(block, sum.size() - at),
                                from.from(at).rest(std::max(kChunk, block)));
    }
    return true;
  }

  void decode(const std::byte* body, std::size_t count, std::size_t first,
              std::span<float> output) const final {
    const std::byte* bits = body + body_bytes(count) - layout_.code_bytes(count);
    for (std::size_t done = 0; done < output.size();) {
      const std::size_t element = first + done;
      const std::size_t take =
          std::min(layout_.block - element % layout_.block, output.size() - done);
      const auto [if_clear, if_set] = values_of(body, element / layout_.block);
      kernels::unpack_choices(bits + layout_.code_bytes(element), if_clear, if_set,
                              output.data() + done, take);
      done += take;
    }
  }
};

}  // namespace tersum::compressors
