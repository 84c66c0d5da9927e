// DeltaGather in C++ and C, and the budget and pinned memory that other shares have in common with it.
#include <algorithm>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <limits>
#include <memory>
#include <mutex>
#include <string>
#include <utility>
#include <vector>

#include "compressors/wire/hash.hpp"
#include "src/api/c_api.hpp"
#include "src/base/rethrow.hpp"
#include "src/delta/gather.hpp"
#include "src/delta/vote.hpp"
#include "src/session/host.hpp"
#include "src/session/session.hpp"
#include "transport/control/launch.hpp"

struct tersum_delta {
  tersum_delta(tersum::DeltaGather made, int size) : gather(std::move(made)), ranks(size) {}

  /// Counts a call that has just begun, and whose result has so many bytes.
  void count(const tersum::Work& work, std::uint64_t bytes) {
    const std::lock_guard lock(mutex);
    std::erase_if(in_flight, [](const tersum::Work& one) { return one.done(); });
    in_flight.push_back(work);
    most_calls = std::max<std::uint64_t>(most_calls, in_flight.size());
    largest_call_bytes = std::max(largest_call_bytes, bytes);
  }

  tersum::DeltaGather gather;
  const int ranks;
  mutable std::mutex mutex;  // of the rest
  std::vector<tersum::Work> in_flight;
  std::uint64_t most_calls = 0, largest_call_bytes = 0;
};

struct tersum_share {
  std::shared_ptr<std::byte> pages;
};

namespace tersum {
namespace {

constexpr std::size_t kMostDeltaBytes = std::size_t{1} << 48;

/// What a rank tells the others at the start.
struct DeltaOffer {
  std::uint64_t capacity = 0, plan = 0, place = 0, round_bytes = 0;
};

std::vector<int> host_ids_of(const CommunicatorState& state) {
  std::vector<int> ids;
  for (const int member : state.group->members()) ids.push_back(state.session->host_of(member));
  return ids;
}

DeltaPlace place_of(tersum_delta_place_t place) {
  return DeltaPlace{static_cast<std::uint8_t>(std::min(static_cast<unsigned>(place), 255u))};
}

/// Returns how many of the ranks run on this rank's machine, in whatever container. Collective.
std::uint64_t ranks_of_machine(Communicator communicator) {
  const std::string id = kernel_id();
  const std::uint64_t own = compressors::key_hash(id);
  std::vector<std::uint64_t> all(static_cast<std::size_t>(communicator.size()));
  communicator.all_gather(&own, all.data(), sizeof(own), DType::UInt8).wait();
  return id.empty() ? 1 : static_cast<std::uint64_t>(std::ranges::count(all, own));
}

/// Returns what this host may keep in all, of which `taken` bytes have already left its free memory.
/// `on_machine`: the result of ranks_of_machine().
std::uint64_t budget_of(const CommunicatorState& state, int local_ranks, DeltaPlace place,
                        std::uint64_t on_machine, std::uint64_t taken) {
  if (place > DeltaPlace::Device)
    throw Error(Code::InvalidArgument, "DeltaGather: the place is none of host, pinned and device");
  const Session& session = *state.session;
  const int host = session.host_of(session.rank());
  const auto members = static_cast<std::uint64_t>(std::ranges::count(host_ids_of(state), host));
  // Other process groups on this machine keep copies too.
  const auto all = static_cast<std::uint64_t>(std::max<std::ptrdiff_t>(
      local_ranks > 0 ? local_ranks
                      : transport::local_ranks(transport::process_environment()).count,
      std::ranges::count(session.engine().options().hosts, host)));
  const std::uint64_t on_gpu = place == DeltaPlace::Host ? 0 : delta::free_device_memory();
  const std::uint64_t on_host =
      std::min(free_memory() / all, free_memory_of_machine() / on_machine);
  const std::uint64_t share = (place == DeltaPlace::Device ? on_gpu : on_host) * members + taken;
  const std::uint64_t wish = session.config().delta_bytes;
  return wish > 0 ? std::min(wish, share) : share / 2;
}

DeltaOffer offer_of(const CommunicatorState& state, const std::vector<DeltaKey>& planned,
                    std::uint64_t capacity, DeltaPlace place, std::size_t round_bytes) {
  DeltaOffer offer{.capacity = capacity,
                   .place = static_cast<std::uint64_t>(place),
                   .round_bytes = std::numeric_limits<std::size_t>::max()};
  // A round is no longer than a slice of gradients, so one setting shrinks the buffers of both.
  for (const std::uint64_t limit : {round_bytes, state.session->config().device_slice_bytes})
    if (limit > 0) offer.round_bytes = std::min(offer.round_bytes, limit);
  for (const auto& [key, bytes] : planned) {
    if (bytes > kMostDeltaBytes)
      throw Error(Code::InvalidArgument, "DeltaGather: '" + key + "' is beyond any memory");
    offer.plan = runtime::mix(runtime::mix(offer.plan, compressors::key_hash(key)), bytes);
  }
  return offer;
}

void check_delta_call(const delta::Call& call, const runtime::Group& group) {
  const auto refuse = [&](const std::string& what) {
    throw Error(Code::InvalidArgument, "all_gather of '" + call.key + "': " + what);
  };
  if (call.bytes == 0) return;
  const auto ranks = static_cast<std::size_t>(group.size());
  if (call.bytes > kMostDeltaBytes / ranks) refuse("its size is beyond any memory");
  if (call.input == nullptr || call.output == nullptr) refuse("the input or the output is null");
  const auto input = reinterpret_cast<std::uintptr_t>(call.input),
             output = reinterpret_cast<std::uintptr_t>(call.output);
  if (input != output + static_cast<std::size_t>(group.rank()) * call.bytes &&
      input < output + ranks * call.bytes && output < input + call.bytes)
    refuse("the input overlaps the output, and is not this rank's part of it");
}

/// Returns the users' handle of `memory`. The last one waits for the calls that linger, so that the
/// copies are free when it is gone.
std::shared_ptr<DeltaMemory> handle_of(const std::shared_ptr<DeltaMemory>& memory,
                                       std::chrono::milliseconds timeout) {
  auto let_go = [kept = memory, timeout, generation = process::generation()](DeltaMemory*) mutable {
    if (generation == process::generation() && !process::exits() &&
        !runtime::Engine::on_any_engine_thread())
      kept->turns().await_lingering(timeout);
    kept.reset();
  };
  return {memory.get(), std::move(let_go)};
}

const CommunicatorState& delta_state(const Communicator& communicator) {
  if (!communicator.valid())
    throw Error(Code::InvalidState, "this DeltaGather is empty: make one of a Communicator");
  return *communicator.state();
}

}  // namespace

DeltaGather::DeltaGather(const Communicator& communicator, const std::vector<DeltaKey>& planned,
                         int local_ranks, DeltaPlace place, std::size_t round_bytes) try
    : communicator_(Communicator(communicator.state()).split(0)) {
  const CommunicatorState& state = *communicator_.state();
  const std::uint64_t room =
      budget_of(state, local_ranks, place, ranks_of_machine(communicator), 0);
  const DeltaOffer own = offer_of(state, planned, room, place, round_bytes);
  std::vector<DeltaOffer> offers(static_cast<std::size_t>(communicator_.size()));
  // In the other group: this one counts only the bytes of its calls.
  Communicator(communicator).all_gather(&own, offers.data(), sizeof(own), DType::UInt8).wait();
  if (std::ranges::count(offers, own.plan, &DeltaOffer::plan) != std::ssize(offers))
    throw Error(Code::Mismatch,
                "DeltaGather: the ranks plan different keys or sizes: give all the same list");
  if (std::ranges::count(offers, own.place, &DeltaOffer::place) != std::ssize(offers))
    throw Error(Code::Mismatch,
                "DeltaGather: the ranks have their tensors or their copies in different kinds of "
                "memory: give all the same place");
  const std::uint64_t capacity = std::ranges::min(offers, {}, &DeltaOffer::capacity).capacity;
  const std::uint64_t round = std::ranges::min(offers, {}, &DeltaOffer::round_bytes).round_bytes;
  memory_ =
      handle_of(std::make_shared<DeltaMemory>(host_ids_of(state), communicator_.rank(), capacity,
                                              place, state.session->engine().logger()),
                state.session->config().shutdown_timeout);
  memory_->plan(place == DeltaPlace::Host
                    ? delta::open_host_site(*memory_)
                    : delta::open_device_site(*communicator.state(), *memory_, round),
                planned);
} catch (...) {
  rethrow_as_error("DeltaGather");
}

Work DeltaGather::all_gather(std::string_view key, const void* input, void* output,
                             std::size_t bytes, Stream stream) const {
  const CommunicatorState& state = delta_state(communicator_);
  state.session->require_usable();
  delta::Call call{std::string(key), static_cast<const std::byte*>(input),
                   static_cast<std::byte*>(output), bytes};
  check_delta_call(call, *state.group);
  auto readiness = bytes > 0 ? memory_->site().admit(call, stream) : nullptr;
  auto copies = memory_->copies_of(call.key, bytes);
  auto request = std::make_shared<delta::Request>(delta::Request{
      std::move(call), memory_->shared_from_this(), std::move(copies), std::move(readiness)});
  const runtime::Signature signature{.kind = runtime::CallKind::AllGather,
                                     .count = bytes,
                                     .detail = compressors::key_hash(key),
                                     .step = runtime::kOfChanges};
  auto& engine = state.session->engine();
  const auto work = std::make_shared<WorkState>();
  auto operation = std::make_shared<runtime::Operation>(
      engine, state.group, signature, work, state.session->timeout_of(*state.group),
      [&engine, request = std::move(request)](runtime::Operation& op) mutable {
        // Moved, so that a call that is done keeps no memory.
        return delta::gather_changes(engine, op, std::move(request));
      });
  operation->trace_label = key;
  engine.submit(runtime::make_command(
      [&engine, operation]() mutable { engine.start(std::move(operation)); }));
  return Work(work);
}

DeltaStatistics DeltaGather::statistics() const {
  const runtime::Group& group = *delta_state(communicator_).group;
  DeltaStatistics now = memory_->statistics();
  now.sent_bytes = group.sent_bytes;
  now.link_sent_bytes = group.link_sent_bytes;
  return now;
}

}  // namespace tersum

int tersum_delta_create(tersum_comm_t* comm, const char* const* keys, const size_t* bytes,
                        size_t count, int local_ranks, tersum_delta_place_t place,
                        size_t round_bytes, tersum_delta_t** delta) {
  using tersum::c_api::required;
  return tersum::c_api::guarded([&] {
    auto& result = required(delta, "delta");
    std::vector<tersum::DeltaKey> planned;
    for (std::size_t i = 0; i < count; ++i)
      planned.push_back(
          {&required((&required(keys, "keys"))[i], "a key"), (&required(bytes, "bytes"))[i]});
    const tersum::Communicator& communicator = required(comm, "comm").communicator;
    tersum::DeltaGather gather(communicator, planned, local_ranks, tersum::place_of(place),
                               round_bytes);
    result = new tersum_delta(std::move(gather), communicator.size());
  });
}

int tersum_delta_all_gather(tersum_delta_t* delta, const char* key, const void* input, void* output,
                            size_t bytes, void* stream, tersum_work_t** work) {
  using tersum::c_api::required;
  return tersum::c_api::guarded([&] {
    auto handle = std::make_unique<tersum_work>();  // before the call: afterwards nothing may fail
    auto& own = required(delta, "delta");
    handle->work = own.gather.all_gather(&required(key, "key"), input, output, bytes, {stream});
    own.count(handle->work, bytes * static_cast<std::uint64_t>(own.ranks));
    if (work == nullptr) return handle->work.wait();
    *work = handle.release();
  });
}

int tersum_delta_limit(tersum_delta_t* delta, uint64_t bytes) {
  return tersum::c_api::guarded(
      [&] { tersum::c_api::required(delta, "delta").gather.memory()->limit(bytes); });
}

int tersum_delta_vote(tersum_delta_t* delta, const void* sent, size_t bytes,
                      const tersum_delta_shard_t* shards, size_t shard_count, void* stream,
                      int64_t if_changed, tersum_comm_t* voters, int64_t* votes, size_t count,
                      tersum_work_t** work) {
  using tersum::c_api::dtype_of;
  using tersum::c_api::required;
  return tersum::c_api::guarded([&] {
    auto handle = std::make_unique<tersum_work>();  // before the call: afterwards nothing may fail
    tersum::delta::Site& site = required(delta, "delta").gather.memory()->site();
    const tersum::Communicator& communicator = required(voters, "voters").communicator;
    if (count == 0) throw tersum::Error(tersum::Code::InvalidArgument, "a vote needs a number");
    const tersum::delta::Ballot ballot{{&required(votes, "votes"), count}, if_changed};
    if (bytes > 0) required(static_cast<const char*>(sent), "sent");
    std::vector<tersum::delta::Shard> tensors;
    for (std::size_t i = 0; i < shard_count; ++i) {
      const tersum_delta_shard_t& one = (&required(shards, "shards"))[i];
      tensors.push_back({static_cast<const std::byte*>(one.data), one.count, dtype_of(one.dtype),
                         dtype_of(one.sent_as)});
    }
    tersum::delta::Site::Difference difference = true;
    if (tersum::delta::check_shards(tensors) == bytes)
      difference = site.compare(static_cast<const std::byte*>(sent), tensors, {stream});
    handle->work = tersum::delta::vote(communicator, std::move(difference), ballot);
    if (work == nullptr) return handle->work.wait();
    *work = handle.release();
  });
}

int tersum_delta_get_statistics(const tersum_delta_t* delta,
                                tersum_delta_statistics_t* statistics) {
  using tersum::c_api::required;
  return tersum::c_api::guarded([&] {
    auto& result = tersum::c_api::sized(required(statistics, "statistics"), "statistics");
    const tersum::DeltaStatistics now = required(delta, "delta").gather.statistics();
    result = {result.size,          now.sent_bytes,    now.link_sent_bytes, now.capacity_bytes,
              now.remembered_bytes, now.mended_pieces, now.cpu_bytes};
  });
}

int tersum_delta_get_rounds(const tersum_delta_t* delta, tersum_delta_rounds_t* rounds) {
  using tersum::c_api::required;
  return tersum::c_api::guarded([&] {
    auto& result = tersum::c_api::sized(required(rounds, "rounds"), "rounds");
    const auto& own = required(delta, "delta");
    const std::uint64_t round_bytes = own.gather.memory()->site().sizes().round_bytes;
    const std::lock_guard lock(own.mutex);
    result = {result.size, round_bytes, own.largest_call_bytes, own.most_calls};
  });
}

int tersum_delta_destroy(tersum_delta_t* delta) {
  return tersum::c_api::guarded([&] { delete delta; });
}

int tersum_share_room(tersum_comm_t* comm, tersum_delta_place_t place, uint64_t taken,
                      uint64_t* bytes) {
  using tersum::c_api::required;
  return tersum::c_api::guarded([&] {
    auto& result = required(bytes, "bytes");
    tersum::Communicator& communicator = required(comm, "comm").communicator;
    const std::uint64_t used = std::min<std::uint64_t>(taken, tersum::kMostDeltaBytes);
    const auto& state = tersum::delta_state(communicator);
    const std::uint64_t budget = tersum::budget_of(state, 0, tersum::place_of(place),
                                                   tersum::ranks_of_machine(communicator), used);
    auto room = static_cast<std::int64_t>(budget - std::min(budget, used));
    communicator.all_reduce(&room, &room, 1, tersum::DType::Int64, tersum::ReduceOp::Min).wait();
    result = static_cast<std::uint64_t>(room);
  });
}

int tersum_share_create(size_t bytes, tersum_share_t** share, void** data) {
  using tersum::c_api::required;
  return tersum::c_api::guarded([&] {
    auto& handle = required(share, "share");
    auto& address = required(data, "data");
    if (bytes == 0)
      throw tersum::Error(tersum::Code::InvalidArgument, "a share has 1 byte or more");
    handle = new tersum_share{tersum::delta::pin_pages(bytes)};
    address = handle->pages.get();
  });
}

int tersum_share_destroy(tersum_share_t* share) {
  return tersum::c_api::guarded([&] { delete share; });
}
