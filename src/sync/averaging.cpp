#include "src/sync/averaging.hpp"

#include <exception>
#include <utility>

namespace tersum::sync {
namespace {

class GroupAveraging final : public Averaging {
 public:
  GroupAveraging(Communicator communicator, GradientExchange exchange)
      : communicator_(std::move(communicator)), exchange_(std::move(exchange)) {}

  void start(std::span<const Submission> all, double memory, Stream stream) override {
    if (memory < 1) exchange_.scale_residuals(memory);
    memory_ = memory;
    or_undo([&] { exchange_.submit(all, stream); });
  }
  void arrive() override {
    or_undo([&] {
      exchange_.wait_all();
      exchange_.commit();
    });
  }
  int ranks() const override { return communicator_.size(); }
  std::vector<std::byte> save() override { return exchange_.save(); }
  void load(std::span<const std::byte> bytes) override { exchange_.load(bytes); }
  void align(bool is_current) override { sync::align(communicator_, exchange_, is_current); }
  std::uint64_t sent_bytes() const override { return exchange_.statistics().sent_bytes; }

 private:
  template <class Call>
  void or_undo(const Call& call) {
    if (failure_) std::rethrow_exception(failure_);
    try {
      call();
    } catch (const Error&) {
      failure_ = std::current_exception();
      exchange_.rollback();
      if (memory_ < 1) exchange_.scale_residuals(1 / memory_);
      throw;
    }
  }

  Communicator communicator_;
  GradientExchange exchange_;
  double memory_ = 1;  ///< of the last start()
  std::exception_ptr failure_;
};

}  // namespace

void align(Communicator communicator, GradientExchange& exchange, bool is_current) {
  if (!is_current) exchange.reset();
  const std::vector<std::byte> saved = exchange.save();
  const Checkpoint own(saved);
  std::uint64_t step = own.step();
  communicator.all_reduce(&step, &step, 1, DType::Int64, ReduceOp::Max).wait();
  exchange.reset();  // What the ranks' compressors have in common must be equal again.
  try {
    if (exchange.has_state()) exchange.take_over(saved);
  } catch (const CheckpointError& error) {
    if (error.reason() != Reason::SharedResiduals) throw;
    exchange.set_residuals(own.residuals());
  }
  exchange.set_step(step);
}

std::unique_ptr<Averaging> make_group_averaging(Communicator communicator,
                                                GradientExchange exchange) {
  return std::make_unique<GroupAveraging>(std::move(communicator), std::move(exchange));
}

}  // namespace tersum::sync
