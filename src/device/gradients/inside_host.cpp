// Steps 1 and 3 of the hierarchical exchange for slices on GPUs. No kernel waits for another rank.
//
// A rank copies what its peers need into its PeerOutbox, and tells them where when the copy is done.
// Their kernels read it there, and they confirm. Without an outbox, or while it is full, the elements
// go through pinned memory and a message instead. So nobody waits for room.
#include <algorithm>
#include <map>
#include <optional>
#include <string>
#include <utility>

#include "cuda/compressors/gather.hpp"
#include "cuda/core/kernel_copy.hpp"
#include "src/collectives/collectives.hpp"
#include "src/device/gradients/exchange_device.hpp"

namespace tersum::runtime {
namespace {

constexpr std::uint64_t kInMessage = ~std::uint64_t{0};  // in place of an offset in the outbox

/// Elements that go to a peer, or come from one.
struct Parcel {
  int rank;
  const SliceShare* share;
};

/// What messages and kernels may still use when a slice fails. The operation keeps it.
struct Rooms {
  explicit Rooms(const ExchangeDevice& device) : shared(device.shared()), outbox(device.outbox()) {}
  Rooms(const Rooms&) = delete;
  Rooms& operator=(const Rooms&) = delete;
  ~Rooms() {
    if (slot) outbox->abandon(*slot);
    if (pinned.data() != nullptr) shared->keep(std::move(pinned));
  }

  const std::shared_ptr<SharedDevice> shared;
  const std::shared_ptr<PeerOutbox> outbox;
  std::optional<std::size_t> slot;
  PinnedLease pinned;
};

/// Of all shares, one after the other.
std::size_t packed_bytes(const SliceJob& job, const SliceShares& shares) {
  std::size_t bytes = 0;
  for (const SliceShare& share : shares.all)
    bytes += message_stride(share.count * element_bytes(job.dtype));
  return bytes;
}

/// Returns the parts of a share, of which those are joined whose data and results follow each other
/// in memory, as far as these are used. The matrices of a flat gradient so take a single launch.
std::vector<SlicePart> joined_parts(const SliceShare& share, std::size_t element, bool uses_data,
                                    bool uses_results) {
  std::vector<SlicePart> runs;
  for (const SlicePart& part : share.parts) {
    if (part.count == 0) continue;
    if (!runs.empty()) {
      SlicePart& last = runs.back();
      if ((!uses_data || last.data + last.count * element == part.data) &&
          (!uses_results || last.result + last.count * element == part.result)) {
        last.count += part.count;
        continue;
      }
    }
    runs.push_back(part);
  }
  return runs;
}

class InsideHostGpus final : public InsideHost {
 public:
  InsideHostGpus(ExchangeDevice& device, Operation& op, const SliceJob& job,
                 const SliceShares& shares)
      : device_(device),
        op_(op),
        job_(job),
        shares_(shares),
        element_(element_bytes(job.dtype)),
        rooms_(std::make_shared<Rooms>(device)) {
    const gpu::DeviceGuard guard(device.device());
    stream_ = device.shared()->stream(job.slice);
    op.keep(rooms_);
  }

  Task<const float*> reduce() override;
  void free_sums() override { sums_ = {}; }
  Task<> spread() override;
  Task<> exchange(const SliceJob& between) override {
    return device_.exchange_through_host(op_, between);
  }

 private:
  using Sources = std::vector<const std::byte*>;

  std::size_t bytes_of(const SliceShare& share) const { return share.count * element_; }
  std::byte* pinned();
  Task<> drain();
  /// One step: offers the shares of `out`, and lets `use` launch kernels that read those of `in`.
  template <class Use>
  Task<> swap(std::uint64_t hop, const std::vector<Parcel>& out, const std::vector<Parcel>& in,
              Use use);
  Task<> offer(std::uint64_t hop, const std::vector<Parcel>& out, std::vector<Transfer>& pending);
  Task<Sources> collect(std::uint64_t hop, const std::vector<Parcel>& in,
                        std::vector<int>& to_confirm);
  void add_up(const Sources& sources);

  ExchangeDevice& device_;
  Operation& op_;
  const SliceJob& job_;
  const SliceShares& shares_;
  const std::size_t element_;
  const std::shared_ptr<Rooms> rooms_;
  gpu::StreamView stream_;
  gpu::BufferLease sums_;
};

/// Room for the slice on its way out, and behind it for what comes in.
std::byte* InsideHostGpus::pinned() {
  const gpu::DeviceGuard guard(device_.device());
  if (rooms_->pinned.data() == nullptr)
    rooms_->pinned =
        device_.shared()->pinned().acquire(pinned_inside_host(job_, shares_), job_.lacks_parts);
  return rooms_->pinned.data();
}

Task<> InsideHostGpus::drain() {
  StreamEvent done(device_.engine(), device_.device(), stream_);
  co_await done.in(op_);
}

Task<> InsideHostGpus::offer(std::uint64_t hop, const std::vector<Parcel>& out,
                             std::vector<Transfer>& pending) {
  std::map<const SliceShare*, std::size_t> places;
  std::size_t bytes = 0;
  for (const Parcel& parcel : out)
    if (places.emplace(parcel.share, bytes).second)
      bytes += message_stride(bytes_of(*parcel.share));
  PeerOutbox* const outbox = device_.outbox().get();
  const auto slot = rooms_->slot =
      outbox != nullptr && bytes > 0 ? outbox->take(bytes) : std::nullopt;
  std::byte* room = nullptr;
  if (bytes > 0) {
    room = slot ? outbox->at(op_.group().world(), *slot, bytes) : pinned();
    {
      const gpu::DeviceGuard guard(device_.device());
      for (const auto& [share, place] : places) {
        std::byte* to = room + place;
        const bool reduces = hop == kReduceHop;
        for (const SlicePart& part : joined_parts(*share, element_, reduces, !reduces)) {
          const std::byte* const from = reduces ? part.data : part.result;
          gpu::copy_by_kernel(stream_, to, from, part.count * element_,
                              slot ? outbox->copy_blocks() : gpu::kPcieBlocks);
          to += part.count * element_;
        }
      }
    }
    co_await drain();
  }
  auto* where =
      reinterpret_cast<std::uint64_t*>(op_.scratch(out.size() * sizeof(kInMessage)).data());
  for (const auto& [rank, share] : out) {
    *where = slot ? *slot + places[share] : kInMessage;
    pending.push_back(op_.send(rank, hop, read_view(where++, 0, sizeof(kInMessage))));
    if (slot) {
      op_.group().count_sent(bytes_of(*share));
      pending.push_back(op_.receive(rank, hop + 2, write_view(nullptr, 0, 0)));
    } else {
      pending.push_back(op_.send(rank, hop + 1, read_view(room, places[share], bytes_of(*share))));
    }
  }
}

Task<InsideHostGpus::Sources> InsideHostGpus::collect(std::uint64_t hop,
                                                      const std::vector<Parcel>& in,
                                                      std::vector<int>& to_confirm) {
  Sources sources;
  std::size_t at = packed_bytes(job_, shares_);
  auto* const where = reinterpret_cast<std::uint64_t*>(op_.scratch(sizeof(kInMessage)).data());
  for (const auto& [rank, share] : in) {
    Transfer told = op_.receive(rank, hop, write_view(where, 0, sizeof(*where)));
    const std::size_t got = co_await told;
    require_whole(got, sizeof(*where), rank);
    const std::size_t bytes = bytes_of(*share);
    if (*where == kInMessage) {
      std::byte* const room = bytes > 0 ? pinned() + at : nullptr;
      Transfer arriving = op_.receive(rank, hop + 1, write_view(room, 0, bytes));
      const std::size_t elements = co_await arriving;
      require_whole(elements, bytes, rank);
      sources.push_back(room);
      at += message_stride(bytes);
      continue;
    }
    if (device_.outbox() == nullptr || *where % element_ != 0)
      throw Error(Status(Code::Protocol,
                         "rank " + std::to_string(rank) + " names memory that is not shared", {},
                         rank));
    sources.push_back(device_.outbox()->at(op_.world(rank), *where, bytes));
    to_confirm.push_back(rank);
  }
  co_return sources;
}

template <class Use>
Task<> InsideHostGpus::swap(std::uint64_t hop, const std::vector<Parcel>& out,
                            const std::vector<Parcel>& in, Use use) {
  std::vector<Transfer> pending;
  Task<> offering = offer(hop, out, pending);
  co_await offering;
  std::vector<int> to_confirm;
  Task<Sources> collecting = collect(hop, in, to_confirm);
  const Sources sources = co_await collecting;
  {
    const gpu::DeviceGuard guard(device_.device());
    use(sources);
  }
  co_await drain();
  for (const int rank : to_confirm)
    pending.push_back(op_.send(rank, hop + 2, read_view(nullptr, 0, 0)));
  for (Transfer& transfer : pending) co_await transfer;
  if (rooms_->slot) device_.outbox()->give_back(*std::exchange(rooms_->slot, std::nullopt));
  rooms_->pinned = {};
}

/// `sources`: the peers' elements of this rank's share.
void InsideHostGpus::add_up(const Sources& sources) {
  const bool is_result = job_.hosts->hosts() == 1;
  if (!is_result)
    sums_ = device_.acquire(device_.shared()->held(), shares_.own->count * sizeof(float), stream_);
  const auto place = std::ranges::lower_bound(shares_.peers, op_.rank()) - shares_.peers.begin();
  std::size_t at = 0;
  for (const SlicePart& part : joined_parts(*shares_.own, element_, true, is_result)) {
    std::vector<const void*> terms;
    for (const std::byte* const source : sources) terms.push_back(source + at * element_);
    terms.insert(terms.begin() + place, part.data);
    if (is_result)
      gpu::gather(stream_, terms, job_.dtype, shares_.divisor, part.result, job_.dtype, part.count);
    else
      gpu::gather(stream_, terms, job_.dtype, shares_.divisor, sums_.as<float>() + at,
                  DType::Float32, part.count);
    at += part.count;
  }
}

Task<const float*> InsideHostGpus::reduce() {
  std::vector<Parcel> out, in;
  for (const SliceShare& share : shares_.all)
    if (&share != shares_.own) out.push_back({share.holder, &share});
  if (shares_.own != nullptr)
    for (const int peer : shares_.peers) in.push_back({peer, shares_.own});
  const auto use = [this](const Sources& sources) {
    if (shares_.own != nullptr && shares_.own->count > 0) add_up(sources);
  };
  Task<> step = swap(kReduceHop, out, in, use);
  co_await step;
  co_return sums_.as<float>();
}

Task<> InsideHostGpus::spread() {
  sums_ = {};
  std::vector<Parcel> out, in;
  if (shares_.own != nullptr)
    for (const int peer : shares_.peers) out.push_back({peer, shares_.own});
  for (const SliceShare& share : shares_.all)
    if (&share != shares_.own) in.push_back({share.holder, &share});
  const auto use = [&](const Sources& sources) {
    const PeerOutbox* const outbox = device_.outbox().get();
    const bool has_messages = outbox == nullptr || rooms_->pinned.data() != nullptr;
    const unsigned blocks = has_messages ? gpu::kPcieBlocks : outbox->copy_blocks();
    for (std::size_t i = 0; i < in.size(); ++i) {
      const std::byte* from = sources[i];
      for (const SlicePart& part : joined_parts(*in[i].share, element_, false, true)) {
        gpu::copy_by_kernel(stream_, part.result, from, part.count * element_, blocks);
        from += part.count * element_;
      }
    }
  };
  Task<> step = swap(kSpreadHop, out, in, use);
  co_await step;
}

}  // namespace

std::size_t pinned_inside_host(const SliceJob& job, const SliceShares& shares) {
  const std::size_t whole = packed_bytes(job, shares);
  if (shares.own == nullptr) return job.owner == SliceJob::kAll ? 2 * whole : whole;
  const std::size_t own = message_stride(shares.own->count * element_bytes(job.dtype));
  return whole + std::max(whole, shares.peers.size() * own);
}

std::unique_ptr<InsideHost> inside_host(ExchangeDevice& device, Operation& op, const SliceJob& job,
                                        const SliceShares& shares) {
  return std::make_unique<InsideHostGpus>(device, op, job, shares);
}

}  // namespace tersum::runtime
