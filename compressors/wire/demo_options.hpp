// The parameters of the method demo, on CPUs and GPUs.
#pragma once

#include <cstddef>

namespace tersum::compressors::demo {

struct Options {
  std::size_t k;
  float beta, alpha;
  bool over_senders;
};

}  // namespace tersum::compressors::demo
