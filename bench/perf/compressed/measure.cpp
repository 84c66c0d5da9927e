#include "perf/compressed/measure.hpp"

#include <cmath>
#include <cstring>
#include <memory>

#include "perf/buffers.hpp"
#include "perf/compressed/calls.hpp"
#include "perf/gpu/device.hpp"
#include "tersum/compressor.hpp"

namespace tersum::perf {
namespace {

constexpr double kBoundSlack = 1.001;  // Sums in fp32 round.

template <class Number>
Number over_ranks(Communicator& communicator, Number number, ReduceOp op = ReduceOp::Sum) {
  communicator.all_reduce(&number, &number, 1, kDTypeOf<Number>, op).wait();
  return number;
}

bool same_on_all_ranks(Communicator& communicator, std::uint64_t hash) {
  const auto own = static_cast<std::int64_t>(hash);
  const std::int64_t least = over_ranks(communicator, own, ReduceOp::Min);
  return least == over_ranks(communicator, own, ReduceOp::Max);
}

bool promises_a_bound(const Options& options) {
  if (!options.collective->reduces) return false;
  const auto compressor = make_compressor(options.compressor);
  return compressor->traits().bias == Bias::Contractive &&
         compressor->traits().aggregation == Aggregation::SparseMerge;
}

class CompressedRun {
 public:
  CompressedRun(Communicator& communicator, const Options& options, CompressedResult& result)
      : communicator_(communicator),
        options_(options),
        result_(result),
        bytes_(result.layout.elements() * element_bytes(options.dtype)),
        tensors_(options, result.layout, communicator.rank(), communicator.size()),
        versions_(bytes_),
        buffers_(bytes_) {
    tensors_.fill(versions_.slot(0), 0);
    tensors_.fill(versions_.slot(1), 1);
    if (options.device) device_ = DeviceMemory::make(communicator.rank(), versions_, buffers_);
    call_ = CompressedCall::make(communicator, options, result.layout,
                                 device_ ? device_->stream() : Stream{});
  }

  /// Makes calls until one is compressed, and checks that one. Returns false if none is.
  bool begin() {
    if (!call_->has_memory()) {
      result_.left_out = "the copies of delta do not fit the free memory or TERSUM_DELTA_BYTES";
      return false;
    }
    if (options_.delta) call_on_version(0);  // The first call sends all weights.
    for (std::uint64_t calls = 0; calls <= call_->learning_calls(); ++calls) {
      const SentBytes before = call_->sent();
      GuardedBuffer buffer = call_on_version(1);
      if (call_->learning_calls() > 0 && was_dense(before, buffer)) continue;
      if (options_.check) check(buffer);
      return true;
    }
    result_.left_out = "the method sends so small a tensor uncompressed";
    return false;
  }

  /// Each call gets a fresh input, as from a backward pass or an optimizer. Versions take turns.
  void time(int hosts) {
    SentBytes before;
    const auto buffer_of = [&](int turn) {
      return place(buffers_.slot(static_cast<std::size_t>(turn)));
    };
    const auto restore = [&](int turn) {
      if (turn == options_.warmup) before = call_->sent();
      const std::byte* version = place(versions_.slot(static_cast<std::size_t>(turn % 2)));
      if (device_) return device_->copy(buffer_of(turn), version, bytes_);
      std::memcpy(buffer_of(turn), version, bytes_);
    };
    const auto call = [&](int turn) { call_->run(buffer_of(turn)); };
    result_.timing = time_calls(communicator_, options_.warmup, options_.iterations, call, restore);

    const SentBytes after = call_->sent();
    const auto of_all_ranks = [&](std::uint64_t bytes) {
      return over_ranks(communicator_, static_cast<double>(bytes) / options_.iterations);
    };
    const double ranks = communicator_.size();
    result_.wire_bytes = of_all_ranks(after.all - before.all) / ranks;
    result_.dense_bytes = of_all_ranks(after.dense - before.dense) / ranks;
    result_.link_bytes = of_all_ranks(after.to_other_hosts - before.to_other_hosts) / hosts;
    if (result_.wire_bytes > 0) result_.ratio = result_.dense_bytes / result_.wire_bytes;
    if (result_.link_bytes == 0) return;
    const double dense_link_bytes = result_.dense_bytes * ranks / (ranks - 1) * (hosts - 1) / hosts;
    result_.link_ratio = dense_link_bytes / result_.link_bytes;
  }

 private:
  std::byte* place(std::byte* host) const {
    return device_ ? static_cast<std::byte*>(device_->image(host)) : host;
  }

  GuardedBuffer call_on_version(std::size_t version) {
    GuardedBuffer buffer(buffers_, bytes_, 0);
    std::memcpy(buffer.data(), versions_.slot(version), bytes_);
    if (device_) device_->upload();
    call_->run(place(buffer.data()));
    if (device_) device_->download();
    return buffer;
  }

  /// A method with rounds may sum the gradient as it is. Then it saves no byte, and loses nothing.
  bool was_dense(const SentBytes& before, GuardedBuffer& buffer) {
    const SentBytes after = call_->sent();
    const auto saved = static_cast<std::int64_t>(after.dense - before.dense) -
                       static_cast<std::int64_t>(after.all - before.all);
    if (over_ranks(communicator_, saved) > 0) return false;
    return over_ranks(communicator_, tensors_.compare(buffer.data(), 1).compressed) == 0;
  }

  void check(GuardedBuffer& buffer) {
    const Difference found = tensors_.compare(buffer.data(), 1);
    const auto elements = static_cast<std::int64_t>(result_.layout.elements());
    std::int64_t wrong = static_cast<std::int64_t>(buffer.broken_guards()) + found.overwritten +
                         (options_.delta ? found.unequal : found.not_finite);
    const bool scatters = options_.collective->collective == Collective::ReduceScatter;
    if (!scatters && !same_on_all_ranks(communicator_, found.hash)) wrong += elements;
    if (promises_a_bound(options_) &&
        !(std::sqrt(found.error_squared) <= kBoundSlack * found.bound)) {
      wrong += elements;
    }
    result_.wrong = over_ranks(communicator_, wrong);
    const double error_squared = over_ranks(communicator_, found.error_squared);
    const double exact_squared = over_ranks(communicator_, found.exact_squared);
    result_.relative_l2_error = exact_squared > 0 ? std::sqrt(error_squared / exact_squared) : 0;
    result_.max_abs_error = over_ranks(communicator_, found.max_abs_error, ReduceOp::Max);
  }

  Communicator& communicator_;
  const Options& options_;
  CompressedResult& result_;
  std::size_t bytes_;
  Tensors tensors_;
  BufferRing versions_, buffers_;
  std::unique_ptr<DeviceMemory> device_;
  std::unique_ptr<CompressedCall> call_;  // It is the last member, because it uses the memory.
};

}  // namespace

CompressedResult measure_compressed(Communicator& communicator, const Options& options, int hosts,
                                    std::size_t elements) {
  CompressedResult result;
  result.layout = make_layout(options, communicator.size(), elements);
  if (result.layout.part == 0) {
    result.left_out = "a rank would have no element";
    return result;
  }
  CompressedRun run(communicator, options, result);
  if (run.begin()) run.time(hosts);
  return result;
}

}  // namespace tersum::perf
