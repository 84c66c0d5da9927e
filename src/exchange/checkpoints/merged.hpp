// The residuals of several ranks in one checkpoint, whose size does not grow with their number.
#pragma once

#include <map>
#include <optional>
#include <string>

#include "compressors/state/step_buffers.hpp"
#include "src/exchange/checkpoints/checkpoint_format.hpp"

namespace tersum::checkpoint {

/// Adds up what the ranks of one job have yet to send. The result is the checkpoint of a job of one
/// rank, which any number of ranks can load. It leaves out all state that is no residual.
class Merged {
 public:
  /// `saved`: one rank's checkpoint. A rank that is never added counts as one without residuals.
  void add(View saved);
  Bytes finish() &&;
  /// Takes the sums of one gradient out, if it has any.
  std::optional<compressors::SavedBuffers> take(const std::string& key);

 private:
  void add(const std::string& key, View state, double weight);

  Header header_;
  std::map<std::string, compressors::SavedBuffers> sums_;
};

/// Returns whether Merged keeps all state in `saved`, of an exchange with this plan: whether each
/// compressor remembers one residual and nothing else.
bool has_only_residuals(View saved, const ExchangePlan& plan);

}  // namespace tersum::checkpoint
