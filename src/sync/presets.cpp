// Methods with values that have trained a transformer: see docs/reference/performance.md.
#include "src/sync/plan.hpp"

namespace tersum::sync {

const std::vector<compressors::Preset>& presets() {
  static const std::vector<compressors::Preset> all{
      {"hundredth", "muloco:steps=8,rate=1,momentum=0.4,memory=0.9,min_bytes=0|twobit+ef",
       "for transformers with Muon; a hundredth of the bytes"},
      {"thousandth", "muloco:steps=80,rate=1,momentum=0.6,memory=0.9,min_bytes=0|twobit+ef",
       "the same with a thousandth of the bytes, for trainings of some thousand steps and more"},
  };
  return all;
}

}  // namespace tersum::sync
