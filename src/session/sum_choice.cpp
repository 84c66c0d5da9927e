#include "src/session/sum_choice.hpp"

#include <string>

#include "compressors/rules.hpp"
#include "src/base/log.hpp"
#include "src/session/session.hpp"

namespace tersum {
namespace {

/// Before that, a program may only be starting. A shorter job gets the advice at its end.
constexpr std::uint64_t kCallsBeforeAdvice = 64;

/// Returns "" if there is nothing to say. Who has set the variable to none knows of it.
std::string advice_on_sums(const Config& config) {
  if (config.compressor == "none" ||
      setting_value(config, "TERSUM_SUM_COMPRESSOR").origin != "default")
    return {};
  const bool fits = compressors::state_of(*make_compressor(config.compressor)).empty();
  return "TERSUM_COMPRESSOR reaches only gradient exchanges, and most of this job's bytes are "
         "plain sums of floats. To compress those between hosts, set TERSUM_SUM_COMPRESSOR=" +
         (fits ? config.compressor : "preset:lean");
}

/// A gradient exchange advises +ef for such a method, which no sum can have.
void warn_if_most_is_dropped(const Config& config) {
  static std::atomic_flag has_warned;
  if (config.sum_compressor == "none") return;
  const auto method = make_compressor(config.sum_compressor);
  const CompressorTraits& traits = method->traits();
  if (!traits.sparse || traits.bias == Bias::Unbiased || has_warned.test_and_set()) return;
  Logger(config.log)
      .warn("TERSUM_SUM_COMPRESSOR=" + config.sum_compressor +
            " leaves elements out of each sum, and they are lost, since a sum has no error "
            "feedback. For training, use preset:lean");
}

}  // namespace

SumChoice::SumChoice(const Session& session)
    : session_(session), advice_(session.rank() == 0 ? advice_on_sums(session.config()) : "") {
  if (session.rank() == 0) warn_if_most_is_dropped(session.config());
}

std::string_view SumChoice::spec_for(const runtime::Group& group, std::size_t count, DType dtype,
                                     ReduceOp op, int passes) {
  const std::size_t bytes = count * element_bytes(dtype);
  if (bytes < kLeastBytes || !compressors::compressible(dtype)) return {};
  if (op != ReduceOp::Sum && op != ReduceOp::Average) return {};
  if (!advice_.empty()) {
    const auto ranks = static_cast<std::size_t>(group.size());
    sent_bytes_ += bytes / ranks * (ranks - 1) * static_cast<std::size_t>(passes);
    if (++calls_ % kCallsBeforeAdvice == 0) advise();
  }
  const std::string& spec = session_.config().sum_compressor;
  if (spec == "none" || session_.share_a_host(group)) return {};
  return spec;
}

void SumChoice::advise() const noexcept {
  static std::atomic_flag has_advised;
  runtime::Engine& engine = session_.engine();
  if (2 * sent_bytes_ > engine.counters().sent_bytes && !has_advised.test_and_set())
    engine.logger().warn(advice_);
}

}  // namespace tersum
