#include "perf/compressed/calls.hpp"

#include <algorithm>
#include <cstdlib>
#include <string>
#include <vector>

#include "compressors/spec.hpp"
#include "perf/compressed/specs.hpp"
#include "src/session/session.hpp"
#include "tersum/compressor.hpp"
#include "tersum/gradient_exchange.hpp"
#include "tersum/named_calls.hpp"

namespace tersum::perf {
namespace {

/// Returns the steps that a parameter of the method counts, or 0 if it has no such parameter.
std::uint64_t steps_of(const Compressor& compressor, const std::string& parameter) {
  const auto values = compressors::parse_spec(compressor.spec()).values;
  const auto found = values.find(parameter);
  return found == values.end() ? 0 : std::strtoull(found->second.c_str(), nullptr, 10);
}

/// A reduce-scatter is an exchange with one gradient for each rank, which owns it.
std::vector<Gradient> gradients_of(const Options& options, const Layout& layout) {
  std::vector<Gradient> gradients(layout.parts);
  for (std::size_t part = 0; part < layout.parts; ++part) {
    Gradient& gradient = gradients[part];
    gradient.key = "gradient";
    gradient.count = layout.part;
    gradient.dtype = options.dtype;
    gradient.compressor = options.compressor;
    gradient.shape = layout.shape;
    if (options.device) gradient.memory = MemoryType::Cuda;
    if (options.collective->collective != Collective::ReduceScatter) continue;
    gradient.key = "shard " + std::to_string(part);
    gradient.owner = static_cast<int>(part);
  }
  return gradients;
}

ExchangeOptions exchange_options(const Options& options) {
  ExchangeOptions settings;
  settings.compress_min_bytes = 0;
  settings.op = options.op;
  settings.in_place = options.may_spoil;
  settings.counts_steps = false;  // No model learns here, so it needs no advice.
  settings.plan = "off";          // The planner could choose another compressor.
  return settings;
}

class ExchangeCall final : public CompressedCall {
 public:
  ExchangeCall(const Communicator& communicator, const Options& options, const Layout& layout,
               Stream stream)
      : exchange_(communicator, gradients_of(options, layout), exchange_options(options)),
        bucket_(layout.parts),
        part_bytes_(layout.part * element_bytes(options.dtype)),
        stream_(stream) {
    // Training begins behind a warm-up. Then intsgd has one dense step, and gradiveq `learn` of
    // them, in a cycle with `use` others in which the warm-up may have ended anywhere.
    const auto compressor = make_compressor(options.compressor);
    const std::uint64_t warmup =
        std::max(compressor->traits().dense_steps, steps_of(*compressor, "warmup"));
    if (warmup > 0) exchange_.set_step(warmup);
    if (compressor->traits().aggregation != Aggregation::Rounds) return;
    const std::uint64_t learn = steps_of(*compressor, "learn");
    learning_calls_ = 1 + learn + (warmup > 0 ? learn + steps_of(*compressor, "use") : 0);
  }

  void run(std::byte* data) override {
    for (std::size_t part = 0; part < bucket_.size(); ++part) {
      bucket_[part] = {part, data + part * part_bytes_};
    }
    exchange_.submit(bucket_, stream_).wait();
    exchange_.commit();
  }
  SentBytes sent() const override {
    const ExchangeStatistics counted = exchange_.statistics();
    return {counted.sent_bytes, counted.link_sent_bytes, counted.dense_bytes};
  }
  std::uint64_t learning_calls() const override { return learning_calls_; }

 private:
  GradientExchange exchange_;
  std::vector<Submission> bucket_;
  std::size_t part_bytes_;
  Stream stream_;
  std::uint64_t learning_calls_ = 0;
};

/// A call of the communicator. Its group is its own, so that the group's counters hold nothing else.
class StatelessCall final : public CompressedCall {
 public:
  StatelessCall(Communicator communicator, const Options& options, const Layout& layout,
                Stream stream)
      : group_(communicator.split(0, communicator.rank())),
        collective_(options.collective->collective),
        count_(layout.part),
        dtype_(options.dtype),
        op_(options.op),
        call_{.stream = stream, .may_spoil = options.may_spoil, .compressor = options.compressor} {}

  void run(std::byte* data) override {
    const auto ranks = static_cast<std::size_t>(group_.size());
    const std::size_t part_bytes = count_ * element_bytes(dtype_),
                      float_bytes = count_ * sizeof(float);
    if (collective_ == Collective::AllReduce) {
      group_.all_reduce(data, data, count_, dtype_, op_, call_).wait();
      dense_bytes_ += 2 * (ranks - 1) * float_bytes / ranks;
      return;
    }
    std::byte* own = data + static_cast<std::size_t>(group_.rank()) * part_bytes;
    if (collective_ == Collective::ReduceScatter) {
      group_.reduce_scatter(data, own, count_, dtype_, op_, call_).wait();
      dense_bytes_ += (ranks - 1) * float_bytes;
    } else {
      group_.all_gather(own, data, count_, dtype_, call_).wait();
      dense_bytes_ += (ranks - 1) * part_bytes;
    }
  }
  SentBytes sent() const override {
    return {group_.sent_bytes(), group_.state()->group->link_sent_bytes.load(), dense_bytes_};
  }

 private:
  Communicator group_;
  Collective collective_;
  std::size_t count_;
  DType dtype_;
  ReduceOp op_;
  CallOptions call_;
  std::uint64_t dense_bytes_ = 0;
};

DeltaPlace delta_place(const Options& options) {
  if (!options.device) return DeltaPlace::Host;
  return options.delta_on_gpu ? DeltaPlace::Device : DeltaPlace::Pinned;
}

class DeltaCall final : public CompressedCall {
 public:
  DeltaCall(const Communicator& communicator, const Options& options, const Layout& layout,
            Stream stream)
      : part_bytes_(layout.part * element_bytes(options.dtype)),
        others_(layout.parts - 1),
        own_at_(static_cast<std::size_t>(communicator.rank()) * part_bytes_),
        stream_(stream),
        gather_(communicator, {{kKey, layout.parts * part_bytes_}}, 0, delta_place(options)) {}

  void run(std::byte* data) override {
    gather_.all_gather(kKey, data + own_at_, data, part_bytes_, stream_).wait();
    dense_bytes_ += others_ * part_bytes_;
  }
  SentBytes sent() const override {
    const DeltaStatistics counted = gather_.statistics();
    return {counted.sent_bytes, counted.link_sent_bytes, dense_bytes_};
  }
  bool has_memory() const override { return gather_.statistics().remembered_bytes > 0; }

 private:
  static constexpr const char* kKey = "weights";

  std::size_t part_bytes_, others_, own_at_;
  Stream stream_;
  DeltaGather gather_;
  std::uint64_t dense_bytes_ = 0;
};

}  // namespace

std::unique_ptr<CompressedCall> CompressedCall::make(const Communicator& communicator,
                                                     const Options& options, const Layout& layout,
                                                     Stream stream) {
  if (options.delta) return std::make_unique<DeltaCall>(communicator, options, layout, stream);
  if (has_state(options.compressor)) {
    return std::make_unique<ExchangeCall>(communicator, options, layout, stream);
  }
  return std::make_unique<StatelessCall>(communicator, options, layout, stream);
}

}  // namespace tersum::perf
