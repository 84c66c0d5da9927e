// Methods with values that have trained a transformer: docs/language-models.md has the figures.
#include "src/sync/plan.hpp"

namespace tersum::sync {

const std::vector<compressors::Preset>& presets() {
  static const std::vector<compressors::Preset> all{
      {"hundredth", "muloco:steps=10,rate=0.8,momentum=0.5,memory=0.9,min_bytes=0|twobit+ef",
       "for transformers with Muon; a hundredth of the bytes"},
      {"thousandth",
       "sparseloco:steps=20,rate=1,tile=64,average=senders,min_bytes=0,offload=outer|chunkedtopk+"
       "ef",
       "the same with a thousandth of the bytes, for few ranks"},
  };
  return all;
}

}  // namespace tersum::sync
