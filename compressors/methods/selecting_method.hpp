// Base of the sparse methods whose number of elements, or whose values, need a layout of their own.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "compressors/sparse_method.hpp"

namespace tersum::compressors {

/// What is sent of a gradient: some elements as they are, and groups of others as one value each.
/// No element is in two of them.
struct Selected {
  struct Group {
    Positions positions;
    float value = 0;
  };
  /// The first group gets the positive ones of `chosen` as `value`, and the second the others as -value.
  void group_by_sign(std::span<const Element> chosen, float value);
  /// A group of these elements as their mean; 0 for none.
  static Group as_mean(std::span<const Element> chosen);

  Entries exact;
  std::array<Group, 2> groups;
};

/// A method that says which elements are sent. This class does the payload:
///
///   byte 16     uint32 k, the number of elements that are sent as they are
///   byte 20     their k values, fp32
///   + 4 k       their indices (IndexCode)
///   then for each group: uint32 number of its elements, and if that is not 0 their value, fp32,
///   and their indices
///
/// Where a gradient has infinities or NaN, these alone are sent.
class SelectingMethod : public SparseMethod<SelectingMethod>,
                        public ValueSource,
                        public SparseCoder {
 public:
  std::size_t max_payload_bytes(std::size_t count) const final;
  std::size_t compress(std::span<const float> input, const SliceContext& context,
                       CompressorState* state, std::span<std::byte> payload) const override;

  Rounds encode(Encoding& call) const final;
  Entries entries_in(std::span<const std::byte> payload, const SliceContext& context,
                     std::size_t count) const final {
    return read_entries(payload, context, count);
  }
  PassLimits limits(std::size_t count) const override;

  class Reader {
   public:
    std::size_t kept() const { return positions_.size(); }
    float next(std::size_t& index) {
      index = positions_[read_];
      return values_[read_++];
    }

   private:
    friend SelectingMethod;
    Positions positions_;
    std::vector<float> values_;
    std::size_t read_ = 0;
  };
  Reader open(std::span<const std::byte> payload, const SliceContext& context,
              std::size_t count) const;

  std::size_t value_offset() const noexcept final { return sizeof(std::uint32_t); }
  std::size_t value_count(std::span<const std::byte> body, std::size_t count) const final;
  /// 0 for methods that send no element as it is, but for infinities and NaN.
  std::size_t most_values(std::size_t count) const final {
    return most(count).exact == 0 ? 0 : room(count).exact;
  }

 protected:
  struct Most {
    std::size_t exact;  ///< elements that are sent as they are
    std::size_t group;  ///< elements of each group
  };

  /// `traits`: what such methods do not have in common.
  /// `terms`: the sums that select() begins with.
  SelectingMethod(const CompressorTraits& traits, std::string spec, std::size_t groups,
                  KeepRule rule = {}, Terms terms = {})
      : SparseMethod(with_common(traits), std::move(spec), rule), groups_(groups), terms_(terms) {
    terms_.add(Term::Nonfinite);
  }

  /// The most elements that are sent of `count`. One in 64 can always be sent as it is.
  virtual Most most(std::size_t count) const = 0;

  /// Chooses of call.x, which is finite and not empty. `whole` has its sums with the threshold 0.
  virtual Rounds select(const Encoding& call, const Tally& whole, Selected& selected) const = 0;

  /// `threshold` is a guess of what `k` elements reach, and `reaching` do. Chooses these if they are
  /// between k / 2 and 2 k, else the k largest.
  static void choose_about(const Encoding& call, float threshold, std::size_t reaching,
                           std::size_t k, Entries& chosen);

 private:
  static CompressorTraits with_common(CompressorTraits traits) {
    traits.aggregation = Aggregation::SparseMerge;
    traits.fixed_size = false;
    traits.sparse = true;
    return traits;
  }
  Most room(std::size_t count) const;
  std::size_t write(std::size_t count, const Selected& selected,
                    std::span<std::byte> payload) const;

  std::size_t groups_;
  Terms terms_;
};

}  // namespace tersum::compressors
