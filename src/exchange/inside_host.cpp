// Steps 1 and 3 of the hierarchical exchange for slices in host memory: messages between the ranks.
#include <algorithm>
#include <array>
#include <utility>

#include "src/collectives/collectives.hpp"
#include "src/collectives/reduce.hpp"
#include "src/exchange/by_host.hpp"

namespace tersum::runtime {
namespace {

class InsideHostMemory final : public InsideHost {
 public:
  InsideHostMemory(Operation& op, const SliceJob& job, const SliceShares& shares)
      : op_(op), job_(job), shares_(shares), element_(element_bytes(job.dtype)) {}

  Task<const float*> reduce() override;
  void free_sums() override { op_.give_back(std::exchange(sums_, {})); }
  Task<> spread() override;
  Task<> exchange(const SliceJob& between) override {
    const std::unique_ptr<SliceCodec> codec = make_host_codec(op_, between);
    Task<> messages = exchange_messages(op_, between, *codec);
    co_await messages;
  }

 private:
  /// Where the share's parts lie if they follow each other, as in a framework's bucket; else null.
  template <class Pointer>
  Pointer one_run(const SliceShare& share, Pointer SlicePart::* place) const {
    if (share.parts.empty()) return nullptr;
    const Pointer first = share.parts.front().*place;
    auto next = reinterpret_cast<std::uintptr_t>(first);
    for (const SlicePart& part : share.parts) {
      if (reinterpret_cast<std::uintptr_t>(part.*place) != next) return nullptr;
      next += part.count * element_;
    }
    return first;
  }

  /// The share's gradients or results as one message.
  template <class Pointer>
  Task<ConstBuffer> packed(const SliceShare& share, Pointer SlicePart::* place) {
    const std::size_t bytes = share.count * element_;
    if (const Pointer run = one_run(share, place); run != nullptr || bytes == 0)
      co_return read_view(run, 0, bytes);
    std::byte* const room = op_.scratch(bytes).data();
    auto copy = op_.compute(bytes, [&] {
      std::byte* to = room;
      for (const SlicePart& part : share.parts)
        to = std::copy_n(part.*place, part.count * element_, to);
    });
    co_await copy;
    co_return read_view(room, 0, bytes);
  }

  float* room_for_sums();
  void add_up(const std::byte* inbox, float* sums) const;

  Operation& op_;
  const SliceJob& job_;
  const SliceShares& shares_;
  const std::size_t element_;
  std::span<std::byte> sums_;  // unless they lie in the results
};

/// The share's own results, if these can hold them.
float* InsideHostMemory::room_for_sums() {
  const SliceShare& own = *shares_.own;
  std::byte* room = nullptr;
  if (job_.dtype == DType::Float32 && job_.gives_result_to(op_.rank()))
    room = one_run(own, &SlicePart::result);
  if (room == nullptr) sums_ = op_.scratch(own.count * sizeof(float));
  return reinterpret_cast<float*>(room != nullptr ? room : sums_.data());
}

/// `sums` may lie where this rank's elements are. `inbox`: the peers' elements of this rank's share, one peer after the other.
void InsideHostMemory::add_up(const std::byte* inbox, float* sums) const {
  constexpr std::size_t kRun = 4096;  // its sums stay in the cache
  const Arithmetic arithmetic(job_.dtype, ReduceOp::Sum);
  const std::size_t stride = shares_.own->count * element_;
  const std::vector<int>& local = job_.hosts->local();
  alignas(64) std::array<float, kRun> run;
  std::size_t at = 0;
  for (const SlicePart& part : shares_.own->parts) {
    for (std::size_t done = 0, count = 0; done < part.count; done += count, at += count) {
      count = std::min(kRun, part.count - done);
      std::size_t peer = 0;
      for (const int rank : local) {
        const std::byte* const term = rank == op_.rank() ? part.data + done * element_
                                                         : inbox + peer++ * stride + at * element_;
        if (rank == local.front())
          arithmetic.load(run.data(), term, count, 1);
        else
          arithmetic.combine(run.data(), term, count, 1);
      }
      const float divisor = shares_.divisor;
      for (std::size_t i = 0; i < count; ++i) sums[at + i] = run[i] / divisor;
    }
  }
}

Task<const float*> InsideHostMemory::reduce() {
  const SliceShare* const own = shares_.own;
  const std::size_t bytes = own != nullptr ? own->count * element_ : 0;
  const std::span<std::byte> inbox = op_.scratch(bytes * shares_.peers.size());
  std::vector<Transfer> arrivals, sends;
  for (std::size_t i = 0; own != nullptr && i < shares_.peers.size(); ++i)
    arrivals.push_back(
        op_.receive(shares_.peers[i], kReduceHop, write_view(inbox.data(), i * bytes, bytes)));
  for (const SliceShare& share : shares_.all) {
    if (&share == own) continue;
    Task<ConstBuffer> packing = packed(share, &SlicePart::data);
    const ConstBuffer message = co_await packing;
    sends.push_back(op_.send(share.holder, kReduceHop, message));
  }
  for (std::size_t i = 0; i < arrivals.size(); ++i) {
    Transfer& arriving = arrivals[i];
    const std::size_t got = co_await arriving;
    require_whole(got, bytes, shares_.peers[i]);
  }
  float* sums = nullptr;
  if (own != nullptr) {
    sums = room_for_sums();
    auto sum = op_.compute(bytes * job_.hosts->local().size(), [&] { add_up(inbox.data(), sums); });
    co_await sum;
  }
  op_.give_back(inbox);
  for (Transfer& sending : sends) co_await sending;
  co_return sums;
}

Task<> InsideHostMemory::spread() {
  struct Arrival {
    const SliceShare* share;
    std::byte* room;  // null: the results themselves
    Transfer transfer;
  };
  std::vector<Arrival> arrivals;
  for (const SliceShare& share : shares_.all) {
    if (&share == shares_.own) continue;
    const std::size_t bytes = share.count * element_;
    std::byte* const run = one_run(share, &SlicePart::result);
    std::byte* const room = run == nullptr && bytes > 0 ? op_.scratch(bytes).data() : nullptr;
    const Buffer place = write_view(run != nullptr ? run : room, 0, bytes);
    arrivals.push_back({&share, room, op_.receive(share.holder, kSpreadHop, place)});
  }
  std::vector<Transfer> sends;
  if (shares_.own != nullptr) {
    Task<ConstBuffer> packing = packed(*shares_.own, &SlicePart::result);
    const ConstBuffer message = co_await packing;
    for (const int peer : shares_.peers) sends.push_back(op_.send(peer, kSpreadHop, message));
  }
  for (Arrival& arrival : arrivals) {
    Transfer& arriving = arrival.transfer;
    const std::size_t got = co_await arriving;
    require_whole(got, arrival.share->count * element_, arrival.share->holder);
    if (arrival.room == nullptr) continue;
    auto copy = op_.compute(got, [&] {
      const std::byte* from = arrival.room;
      for (const SlicePart& part : arrival.share->parts) {
        std::copy_n(from, part.count * element_, part.result);
        from += part.count * element_;
      }
    });
    co_await copy;
  }
  for (Transfer& sending : sends) co_await sending;
}

}  // namespace

std::unique_ptr<InsideHost> inside_host(Operation& op, const SliceJob& job,
                                        const SliceShares& shares) {
  return std::make_unique<InsideHostMemory>(op, job, shares);
}

}  // namespace tersum::runtime
