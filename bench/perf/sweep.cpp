#include "perf/sweep.hpp"

#include <algorithm>
#include <limits>
#include <map>
#include <memory>
#include <string>
#include <vector>

#include "perf/buffers.hpp"
#include "perf/check.hpp"
#include "perf/compressed/measure.hpp"
#include "perf/gpu/device.hpp"
#include "perf/gpu/nccl.hpp"
#include "perf/links/measure.hpp"
#include "perf/links/probe.hpp"
#include "perf/problem.hpp"
#include "perf/report.hpp"
#include "perf/timing.hpp"

namespace tersum::perf {
namespace {

constexpr int kBarrierChecks = 20;
/// Above it, a few dense calls suffice for a comparison, and many would take most of the run.
constexpr std::size_t kLongDenseBytes = 1 << 20;
/// A hopeless method with longer calls would hold up `--compressor all` for minutes.
constexpr double kLongCallUs = 100e3;

class Sweep {
 public:
  Sweep(Communicator& communicator, const Options& options, const Environment& environment)
      : communicator_(communicator),
        options_(options),
        one_host_(environment.one_host()),
        problem_{options.collective, options.dtype,         options.op,
                 options.root,       communicator.rank(),   communicator.size(),
                 options.may_spoil,  options.part_alignment},
        call_(make_call(communicator, problem_)),
        inputs_(largest_bytes(options)),
        outputs_(largest_bytes(options)) {
    if (!options.device) return;
    device_ = DeviceMemory::make(communicator.world_rank(communicator.rank()), inputs_, outputs_);
    start_ = make_start(communicator, problem_, device_->stream());
    call_ = on_device([this](const Shape& shape, const void* input, void* output) {
      start_(shape, input, output).wait();
    });
    if (!options.compare_nccl) return;
    nccl_ = join_nccl(communicator, problem_, options.nccl_library, device_->stream());
    nccl_call_ = on_device(nccl_.start);
  }

  /// Of NCCL, if it is measured, too.
  Peer peer() const { return {nccl_.version, nccl_.library}; }

  Row measure(std::size_t bytes) {
    const Shape shape = make_shape(problem_, bytes / element_bytes(options_.dtype));
    Row row;
    row.size_bytes = shape.size_bytes;
    row.count = shape.count;
    if (options_.out_of_place) row.out_of_place = measure(shape, bytes, false);
    if (options_.in_place) row.in_place = measure(shape, bytes, true);
    return row;
  }

 private:
  static std::size_t largest_bytes(const Options& options) { return options.sizes().back(); }

  /// A call whose buffers are on the host, made on their images.
  Call on_device(Call call) {
    return [this, call = std::move(call)](const Shape& shape, const void* input, void* output) {
      device_->upload(DeviceMemory::Part::FirstSlot);
      call(shape, device_->image(input), device_->image(output));
      device_->download(DeviceMemory::Part::FirstSlot);
    };
  }

  Measurement measure(const Shape& shape, std::size_t bytes, bool in_place) {
    Measurement result;
    if (nccl_.start) result.nccl.emplace();
    if (options_.check) {
      result.wrong = check(bytes, shape, in_place, call_);
      if (result.nccl) result.nccl->wrong = check(bytes, shape, in_place, nccl_call_);
    }
    cut(shape);
    time(shape, in_place, result);
    return result;
  }

  void cut(const Shape& shape) {
    const std::size_t element = element_bytes(options_.dtype);
    inputs_.set_size(shape.input_count * element);
    outputs_.set_size(std::max(shape.output_count, shape.whole_count) * element);
  }

  /// Wrong elements on all ranks.
  std::int64_t check(std::size_t bytes, const Shape& shape, bool in_place, const Call& call) {
    cut(shape);
    std::int64_t wrong = 0;
    for (int pass = 0; pass < options_.check_passes; ++pass) {
      wrong += check_here(bytes, shape, in_place, call);
    }
    communicator_.all_reduce(&wrong, &wrong, 1, DType::Int64).wait();
    return wrong;
  }

  /// The size itself, and a size that is one element less, in buffers that start one element
  /// beyond their alignment.
  std::int64_t check_here(std::size_t bytes, const Shape& shape, bool in_place, const Call& call) {
    std::int64_t wrong = 0;
    if (problem_.traits->collective == Collective::Barrier) {
      for (int i = 0; one_host_ && i < kBarrierChecks; ++i) {
        wrong += check_barrier(communicator_, round_++);
      }
      return wrong;
    }
    const auto check_shape = [&](const Shape& checked, bool shifted) {
      cut(checked);
      wrong +=
          check_call(problem_, checked, {in_place, shifted}, round_++, inputs_, outputs_, call);
    };
    check_shape(shape, false);
    const std::size_t elements = bytes / element_bytes(options_.dtype);
    if (elements > 1) check_shape(make_shape(problem_, elements - 1), true);
    return wrong;
  }

  void time(const Shape& shape, bool in_place, Measurement& result) {
    const std::size_t element = element_bytes(options_.dtype);
    const auto with_buffers = [&](int number, const auto& use) {
      const auto turn = static_cast<std::size_t>(number);
      std::byte* output = outputs_.slot(turn);
      const std::byte* input = in_place ? output + shape.input_at * element : inputs_.slot(turn);
      if (in_place) output += shape.output_at * element;
      use(input, output);
    };
    fill(shape, in_place);
    const std::uint64_t before = communicator_.sent_bytes();
    int calls = options_.warmup + options_.iterations;
    if (device_ && options_.blocking == Blocking::No) {
      const auto enqueue = [&](const auto& start) {
        return [&](int number) {
          with_buffers(number, [&](const void* input, void* output) {
            start(shape, device_->image(input), device_->image(output));
          });
        };
      };
      std::vector<DeviceMemory::Enqueue> contenders{enqueue(start_)};
      if (nccl_.start) contenders.push_back(enqueue(nccl_.start));
      const auto timings = device_->time(communicator_, options_.warmup, options_.iterations,
                                         options_.batches, options_.graph, contenders);
      calls = device_->calls(options_.warmup, options_.iterations, options_.batches);
      result.timing = timings.front();
      if (result.nccl) result.nccl->timing = timings.back();
    } else {
      const auto barrier_if = [&](Blocking blocking) {
        if (options_.blocking == blocking) communicator_.barrier().wait();
      };
      const auto call = [&](int number) {
        with_buffers(number, [&](const void* input, void* output) {
          if (!device_) return call_(shape, input, output);
          start_(shape, device_->image(input), device_->image(output));
          device_->synchronize();
        });
        barrier_if(Blocking::TimedBarrier);
      };
      result.timing = time_calls(communicator_, options_.warmup, options_.iterations, call,
                                 [&](int) { barrier_if(Blocking::UntimedBarrier); });
    }
    const std::uint64_t after = communicator_.sent_bytes();
    result.wire_bytes = options_.graph ? std::numeric_limits<double>::quiet_NaN()  // not counted
                                       : static_cast<double>(after - before) / calls;
    communicator_
        .all_reduce(&result.wire_bytes, &result.wire_bytes, 1, DType::Float64, ReduceOp::Average)
        .wait();
  }

  /// Numbers, not what is left of checks: sums of arbitrary bits may be slow.
  void fill(const Shape& shape, bool in_place) {
    const Values values(options_.dtype, options_.op, problem_.ranks, 0);
    const auto calls = static_cast<std::size_t>(options_.warmup + options_.iterations);
    const std::size_t slots = std::min(outputs_.slots(), calls);
    for (std::size_t slot = 0; slot < slots; ++slot) {
      values.fill(inputs_.slot(slot), problem_.rank, 0, shape.input_count);
      values.fill(outputs_.slot(slot), problem_.rank, 0,
                  in_place ? shape.whole_count : shape.output_count);
    }
    if (device_) device_->upload();
  }

  Communicator& communicator_;
  const Options& options_;
  bool one_host_;
  Problem problem_;
  Call call_;
  BufferRing inputs_, outputs_;
  std::unique_ptr<DeviceMemory> device_;
  Start start_;  ///< on the device
  Nccl nccl_;    ///< there, too; its start is empty if it is not measured
  Call nccl_call_;
  std::uint64_t round_ = 0;
};

void check_ranks(const Communicator& communicator, const Options& options) {
  const int ranks = communicator.size();
  const auto refuse = [](const std::string& what) { throw UsageError(what); };
  if (options.root >= ranks) {
    refuse("--root " + std::to_string(options.root) + ": ranks go up to " +
           std::to_string(ranks - 1));
  }
  if (options.collective->collective == Collective::SendReceive && ranks < 2) {
    refuse("send_recv needs at least 2 ranks: use -n or a launcher");
  }
}

/// Times the plain collective as compressed calls are timed: in place, and each call waited for.
double dense_time_us(Communicator& communicator, Options options, const Environment& environment,
                     std::size_t bytes) {
  options.min_bytes = options.max_bytes = bytes;
  options.check = false;
  options.blocking = Blocking::Wait;
  options.warmup = std::max(options.warmup, 1);  // A compressed first call is not timed either.
  if (bytes > kLongDenseBytes) {
    options.iterations = std::min(options.iterations, 5);
    options.warmup = std::min(options.warmup, 2);
  }
  return Sweep(communicator, options, environment).measure(bytes).in_place->timing.median_us;
}

void compare_compressors(Communicator& communicator, const Options& options,
                         const Environment& environment, Report& report) {
  report.header();
  bool has_rows = false;
  std::string reason;
  std::map<std::string, std::size_t> too_slow_at;
  for (const std::size_t bytes : options.sizes()) {
    const double dense_us = dense_time_us(communicator, options, environment, bytes);
    for (const std::string& spec : options.compressors) {
      CompressedResult result;
      if (too_slow_at.contains(spec)) {
        result.left_out = "it was ten times slower than the dense call at " +
                          std::to_string(too_slow_at[spec]) + " bytes";
      } else {
        result = measure_compressed(communicator, options.with_compressor(spec),
                                    environment.host_count, bytes / element_bytes(options.dtype));
      }
      result.dense_us = dense_us;
      report.add(spec, bytes, result);
      has_rows = has_rows || result.left_out.empty();
      reason = result.left_out;
      if (options.all_compressors &&
          result.timing.median_us > std::max(kLongCallUs, 10 * dense_us)) {
        too_slow_at[spec] = bytes;
      }
    }
  }
  if (!has_rows) {
    throw UsageError("--compressor " + options.compressors.back() +
                     " was timed at no size from --min to --max, because " + reason);
  }
}

void measure_plain(Communicator& communicator, const Options& options,
                   const Environment& environment, Report& report) {
  Sweep sweep(communicator, options, environment);
  report.header(sweep.peer());
  for (const std::size_t bytes : options.sizes()) report.add(sweep.measure(bytes));
}

}  // namespace

void measure_sizes(Communicator& communicator, const Options& options,
                   const Environment& environment, const std::function<void(const Row&)>& take) {
  Sweep sweep(communicator, options, environment);
  for (const std::size_t bytes : options.sizes()) take(sweep.measure(bytes));
}

bool run_sweep(Communicator& communicator, Options options) {
  check_ranks(communicator, options);
  const Environment environment = gather_environment(communicator, options);
  if (options.delta && environment.host_count == 1) {
    throw UsageError(
        "--compressor delta sends changes only between hosts, and this job has one: start several "
        "ranks, and give each its own TERSUM_HOST_ID");
  }
  const std::string note = fit_sizes_to_memory(communicator, environment, 1, options);
  Report report(options, environment, communicator.rank() == 0, note);
  if (options.compressors.empty()) {
    measure_plain(communicator, options, environment, report);
  } else {
    compare_compressors(communicator, options, environment, report);
  }
  // Messages in host memory say nothing about the links between the GPUs of one host.
  if (communicator.size() > 2 && !(options.device && environment.host_count == 1)) {
    const std::size_t part = options.sizes().back() / static_cast<std::size_t>(communicator.size());
    const std::size_t bytes = std::min(part, kLargestProbeBytes);
    report.add(find_slowest_rank(communicator, environment.members, bytes), bytes);
  }
  return report.finish();
}

}  // namespace tersum::perf
