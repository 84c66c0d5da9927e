#include "src/parameters/finished_job.hpp"

#include <algorithm>
#include <array>
#include <bit>
#include <cstdint>

#include "compressors/kernels/convert.hpp"

namespace tersum::parameters {
namespace {

constexpr std::size_t kSampleSize = 4096, kLeastOfPart = 16;

bool is_rounded_from(const Sample& weights, const Sample& values) {
  if (weights.size() != values.size()) return false;
  const std::size_t count = values.size();
  return std::ranges::any_of(std::array{DType::Float32, DType::BFloat16, DType::Float16},
                             [&](DType dtype) {
                               Sample narrow(count), rounded(count);
                               compressors::from_float(values.data(), dtype, narrow.data(), count);
                               compressors::to_float(dtype, narrow.data(), rounded.data(), count);
                               return rounded == weights;
                             });
}

}  // namespace

Sample sample_of(const float* values, std::size_t count, std::size_t parts) {
  Sample sample(std::min(count, std::max(kLeastOfPart, kSampleSize / parts)));
  // The offsets differ between the strides, so that the sample is not one column of a matrix.
  for (std::size_t i = 0; values != nullptr && i < sample.size(); ++i)
    sample[i] = values[i * count / sample.size() + i % (count / sample.size())];
  return sample;
}

void write(LetterWriter& letter, const Sample& sample) {
  letter.number(sample.size());
  for (const float value : sample) letter.number(std::bit_cast<std::uint32_t>(value));
}

Sample read_sample(LetterReader& letter) {
  Sample sample(letter.count());
  for (float& value : sample)
    value = std::bit_cast<float>(static_cast<std::uint32_t>(letter.number()));
  return sample;
}

bool FinishedJob::has_ended_with(const Sample& weights, const Sample& values) const {
  return is_rounded_from(weights, values) || is_rounded_from(weights, pulled);
}

std::string FinishedJob::text() const {
  LetterWriter letter;
  letter.number(0);  // 2.0.0 kept a hash of the job's first weights here
  write(letter, pulled);
  return letter.take();
}

FinishedJob FinishedJob::parse(std::string_view text) {
  LetterReader letter(text);
  static_cast<void>(letter.number());
  return {.pulled = read_sample(letter)};
}

}  // namespace tersum::parameters
