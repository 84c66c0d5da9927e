// From an order to operations of the engine, and from their end to that of the calls.
#include <algorithm>
#include <cstdlib>
#include <numeric>

#include "src/named/named_state.hpp"

namespace tersum {
namespace {

// Larger tensors are reduced where they are: copying them together would cost more than it saves.
constexpr std::size_t kLargestFused = 256 * 1024;

/// At least one byte, so that there is always an address.
std::shared_ptr<void> make_memory(std::size_t bytes) {
  constexpr std::size_t kLine = 64;
  void* const memory = std::aligned_alloc(kLine, (bytes / kLine + 1) * kLine);
  if (memory == nullptr) throw std::bad_alloc();
  return {memory, std::free};
}

/// A compressed sum of GPU memory. The CPU does it, on a copy.
struct SumOfCopy {
  SumOfCopy(const runtime::NamedRun& run, int rank)
      : copy(run, rank, [this](std::size_t bytes) {
          return static_cast<std::byte*>(memory.emplace_back(make_memory(bytes)).get());
        }) {}

  /// Lets the sum begin, or fail. Only the first time counts.
  void release(const Status& status) {
    if (sum) std::exchange(sum, nullptr)->on_ready(status);
  }

  runtime::Task<> carry(runtime::Operation& op, runtime::NamedDevice& device) {
    runtime::Task<> loaded = copy.load(op, device);
    co_await loaded;
    release(Status::ok());
    co_await summed.in(op);
    runtime::Task<> stored = copy.store(op, device);
    co_await stored;
  }

  std::vector<std::shared_ptr<void>> memory;
  const runtime::HostCopy copy;
  std::shared_ptr<runtime::CompressedSum> sum;
  runtime::ExternalEvent summed;
};

runtime::Task<> do_nothing(runtime::Operation& /*op*/) {
  co_return;
}

}  // namespace

/// See Coordinator::write_run().
void NamedState::run(LetterReader& letter) {
  const auto size = static_cast<std::size_t>(group_->size());
  std::vector<int> present(size);
  std::iota(present.begin(), present.end(), 0);
  for (std::size_t count = letter.below(size); count > 0; --count)
    std::erase(present, static_cast<int>(letter.below(size)));
  if (present.size() == size) present.clear();
  std::vector<Ordered> calls;
  for (std::size_t count = letter.count(); count > 0; --count)
    calls.push_back(read_ordered(letter));
  if (calls.empty()) LetterReader::refuse();

  // The coordinator hears when all of it has ended here.
  std::shared_ptr<void> whole;
  if (coordinator_)
    whole = std::shared_ptr<void>(nullptr, [self = shared_from_this(), run = runs_++](void*) {
      self->coordinator_->on_run_end(run);
      self->consult();
    });
  std::vector<Planned> planned = plan(calls);
  for (Ordered& call : calls)
    if (call.pending) call.pending->runs = 1;  // until all have been started
  for (Planned& each : planned) {
    each.run.present = present;
    start(std::move(each), whole);
  }
  for (Ordered& call : calls)
    if (call.pending) end_part(call.pending, Status::ok());
}

NamedState::Ordered NamedState::read_ordered(LetterReader& letter) {
  Ordered call;
  const std::uint64_t number = letter.number();
  if (number > 0) {
    call.pending = take(number - 1);
    call.terms = call.pending->terms;
  } else {
    call.terms = read_terms(letter, group_->size());
  }
  call.rows = read_rows(letter, call.terms, group_->size());
  const NamedKind kind = call.terms.kind;
  const auto own = static_cast<std::size_t>(group_->rank());
  const bool is_ragged = kind == NamedKind::AllGather || kind == NamedKind::AllToAll;
  for (std::size_t t = 0; is_ragged && t < call.rows.size(); ++t) {
    const std::size_t given = !call.pending                 ? 0
                              : kind == NamedKind::AllToAll ? call.terms.splits[own]
                                                            : call.terms.tensors[t].rows();
    if (call.rows[t][own] != given) LetterReader::refuse();
  }
  if (call.pending && makes_results(kind)) make_results(call);
  return call;
}

/// Memory for what this rank gets.
void NamedState::make_results(Ordered& call) {
  NamedResult& result = call.pending->work->result;
  result.rows = call.rows;
  for (std::size_t t = 0; t < call.rows.size(); ++t) {
    const std::size_t bytes =
        result_bytes(call.terms.kind, call.terms.tensors[t], call.rows[t], group_->rank());
    result.data.push_back(call.terms.on_device ? device_->allocate(bytes) : make_memory(bytes));
    if (call.terms.on_device) call.pending->work->device_bytes.push_back(bytes);
    call.pending->tensors[t].output = result.data.back().get();
  }
}

/// All-reduces of one dtype go together, unless they are large or compressed; everything else goes
/// by itself. All ranks come to the same runs, in the same order.
std::vector<NamedState::Planned> NamedState::plan(const std::vector<Ordered>& calls) const {
  std::vector<Planned> planned;
  std::vector<std::size_t> fused(kDTypeCount, 0);  // index in `planned` + 1
  for (const Ordered& call : calls) {
    for (std::size_t t = 0; t < call.terms.tensors.size(); ++t) {
      const TensorTerms& terms = call.terms.tensors[t];
      const bool fuses = call.terms.kind == NamedKind::AllReduce && !terms.is_compressed &&
                         terms.bytes() < kLargestFused;
      std::size_t none = 0;
      std::size_t& place = fuses ? fused[static_cast<std::size_t>(terms.dtype)] : none;
      if (place == 0) {
        Planned& added = planned.emplace_back();
        added.run.call = call.terms;
        added.run.call.tensors.clear();
        added.run.is_absent = call.pending == nullptr;
        added.run.algorithm = communicator_->session->config().algorithm;
        place = planned.size();
      }
      Planned& whole = planned[place - 1];
      runtime::NamedPiece piece{.terms = terms, .rows = call.rows[t], .splits = call.terms.splits};
      if (call.pending) {
        piece.input = call.pending->tensors[t].input;
        piece.output = call.pending->tensors[t].output;
        if (whole.calls.empty() || whole.calls.back() != call.pending)
          whole.calls.push_back(call.pending);
      }
      whole.run.pieces.push_back(std::move(piece));
    }
  }
  return planned;
}

void NamedState::start(Planned planned, std::shared_ptr<void> whole) {
  for (const PendingCall& call : planned.calls) {
    ++call->runs;
    call->work->set_stage(Stage::Exchanging);
  }
  const std::string label = planned.calls.empty() ? "" : planned.calls.front()->terms.name;
  auto on_end = [self = shared_from_this(), calls = std::move(planned.calls),
                 whole = std::move(whole)](const Status& status) {
    for (const PendingCall& call : calls) self->end_part(call, status);
  };
  if (planned.run.pieces.front().terms.is_compressed)
    return start_compressed(std::move(planned.run), label, std::move(on_end));
  const auto signature = signature_of(planned.run);
  const auto device = planned.run.call.on_device && !planned.run.is_absent ? device_ : nullptr;
  auto body = [run = std::move(planned.run), device](runtime::Operation& op) {
    return device ? run_on_device(op, run, *device) : run_named(op, run);
  };
  start_operation(signature, label, std::move(body), std::move(on_end));
}

/// On a GPU, an operation beside the sum carries the tensor to host memory and back.
void NamedState::start_compressed(runtime::NamedRun run, const std::string& label,
                                  EndOfRun on_end) {
  const Session& session = *communicator_->session;
  const auto staged = run.call.on_device && !run.is_absent
                          ? std::make_shared<SumOfCopy>(run, group_->rank())
                          : nullptr;
  const auto sum = std::make_shared<runtime::CompressedSum>(
      session, group_,
      compressed_call(staged ? staged->copy.run() : run, draws_++,
                      session.timeout_of(*communicator_->group)),
      sums_);
  sum->trace_label = label;
  if (!staged) {
    sum->on_end = std::move(on_end);
    sum->start();
    // All ranks number their operations alike.
    if (run.call.on_device) start_operation(signature_of(run), label, do_nothing, {});
    return;
  }
  staged->sum = sum;
  sum->wait_for_input();
  sum->on_end = [staged](const Status& status) { staged->summed.happen(status); };
  sum->start();
  start_operation(
      signature_of(run), label,
      [staged, device = device_](runtime::Operation& op) { return staged->carry(op, *device); },
      [staged, on_end = std::move(on_end)](const Status& status) {
        staged->release(status);
        on_end(status);
      });
}

void NamedState::start_operation(const runtime::Signature& signature, const std::string& label,
                                 runtime::Operation::Body body, EndOfRun on_end) {
  auto operation = std::make_shared<runtime::Operation>(
      engine(), group_, signature, std::make_shared<WorkState>(),
      communicator_->session->timeout_of(*communicator_->group), std::move(body));
  operation->trace_label = label;
  operation->on_end = std::move(on_end);
  engine().start(std::move(operation));
}

void NamedState::end_part(const PendingCall& call, const Status& status) {
  if (call->failure.is_ok()) call->failure = status;
  if (--call->runs == 0) finish(call, call->failure);
}

}  // namespace tersum
