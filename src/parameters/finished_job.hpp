// What a server remembers of a job that has ended in order, so that no other job gets its model.
#pragma once

#include <cstddef>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "src/base/letter.hpp"

namespace tersum::parameters {

/// A few thousand of a server's values, which stand for all: some of each part, in their order.
using Sample = std::vector<float>;

/// Returns the share in the sample of one of `parts` parts, which has `count` values. Null `values`
/// stand for zeros.
Sample sample_of(const float* values, std::size_t count, std::size_t parts);

void write(LetterWriter& letter, const Sample& sample);
Sample read_sample(LetterReader& letter);

struct FinishedJob {
  Sample pulled;  ///< what worker 0 has pulled last; the others may have pushed since

  /// Whether `weights` are the server's `values` or those pulled last, maybe rounded to 16 bits.
  bool has_ended_with(const Sample& weights, const Sample& values) const;

  std::string text() const;
  /// Error Protocol if `text` is none of text().
  static FinishedJob parse(std::string_view text);
};

}  // namespace tersum::parameters
