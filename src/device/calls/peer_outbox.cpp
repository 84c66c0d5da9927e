#include "src/device/calls/peer_outbox.hpp"

#include <unistd.h>

#include <algorithm>
#include <cstring>
#include <string>
#include <utility>

#include "cuda/collectives/plan.hpp"
#include "src/device/calls/device_pools.hpp"
#include "src/device/calls/set_up.hpp"
#include "src/device/streams/card.hpp"
#include "src/session/session.hpp"
#include "transport/paths/neighbours.hpp"

namespace tersum::runtime {
namespace {

constexpr std::size_t kSlotAlignment = 256;

std::vector<int> local_members(const Session& session, const Group& group) {
  std::vector<int> members = group.members();
  std::erase_if(members, [&](int member) {
    return session.host_of(member) != session.host_of(group.world());
  });
  return members;
}

std::vector<std::uint64_t> numbers_of_all(const Session& session,
                                          const std::shared_ptr<Group>& group, std::uint64_t own) {
  std::vector<std::uint64_t> numbers;
  for (const auto& blob : exchange_blobs(session, group, std::as_bytes(std::span(&own, 1))))
    std::memcpy(&numbers.emplace_back(), blob.data(), sizeof(own));
  return numbers;
}

/// True if the ranks of each host have the same number, which is not 0.
bool hosts_agree(const Session& session, const Group& group,
                 const std::vector<std::uint64_t>& numbers) {
  std::map<int, std::uint64_t> of_host;
  for (int rank = 0; const std::uint64_t number : numbers) {
    const int host = session.host_of(group.world(rank++));
    if (number == 0 || of_host.emplace(host, number).first->second != number) return false;
  }
  return true;
}

}  // namespace

PeerOutbox::PeerOutbox(std::vector<int> members, std::uint64_t number, Use use,
                       std::size_t wanted_bytes)
    : members_(std::move(members)),
      device_(gpu::current_device()),
      number_(number),
      use_(use),
      wanted_bytes_(wanted_bytes) {}

std::shared_ptr<PeerOutbox> PeerOutbox::open(const Session& session,
                                             const std::shared_ptr<Group>& group, std::size_t bytes,
                                             Use use) {
  DevicePools& pools = *session.device_pools();
  const std::vector<int> members = local_members(session, *group);
  const int device = gpu::current_device();
  std::shared_ptr<PeerOutbox> outbox;
  {
    const std::lock_guard lock(pools.outbox_mutex);
    for (const auto& known : pools.outboxes) {
      if (known->members_ != members || known->device_ != device || known->use_ != use) continue;
      const bool is_free = known.use_count() == 1 && known->wanted_bytes_ >= bytes;
      if (use == Use::Shared || is_free) outbox = known;
    }
  }
  if (!hosts_agree(session, *group, numbers_of_all(session, group, outbox ? outbox->number_ : 0)))
    outbox = make(session, group, bytes, use);
  if (!agree(session, group, outbox->is_mapped_)) return nullptr;
  outbox->reclaim();
  return outbox;
}

std::shared_ptr<PeerOutbox> PeerOutbox::make(const Session& session,
                                             const std::shared_ptr<Group>& group, std::size_t bytes,
                                             Use use) {
  DevicePools& pools = *session.device_pools();
  const auto host = split_group(session, group, session.host_of(group->world()), group->rank());
  Engine& engine = session.engine();
  session.run_on_engine([&] { engine.add_group(host); });
  const std::uint64_t fresh =
      std::uint64_t{static_cast<std::uint32_t>(group->world())} << 32 | ++pools.links_made;
  const std::shared_ptr<PeerOutbox> made(
      new PeerOutbox(host->members(), numbers_of_all(session, host, fresh).front(), use, bytes));
  {
    const std::lock_guard lock(pools.outbox_mutex);
    pools.outboxes.push_back(made);
  }
  if (host->size() > 1) made->bytes_ = std::ranges::min(numbers_of_all(session, host, bytes));
  const auto map = [&] { made->map_on_gpus(session, host); };
  made->has_peer_access_ =
      host->size() == 1 || is_supported(engine.logger(), map, &made->is_withheld_);
  made->is_mapped_ = made->has_peer_access_ || made->map_pinned(session, host);
  agree(session, group, true);  // no rank has a call in `host` any more
  session.run_on_engine([&] { engine.remove_group(host->id()); });
  return made;
}

void PeerOutbox::map_on_gpus(const Session& session, const std::shared_ptr<Group>& host) {
  // A copy that never ends would cost the process its GPU, and only UCX needs copy engines here.
  const bool only_kernels = session.config().device_staging != "ucx";
  map_.emplace(host->rank(), host->size(), blobs_of(session, host), gpu::PeerMap::kPatience,
               only_kernels);
  try {
    memory_ = gpu::DeviceBuffer(bytes_);
  } catch (const Error& error) {
    if (error.code() != Code::OutOfMemory) throw;
  }
  try {
    if (!map_->agree(memory_.bytes() > 0))
      throw Error(Code::Unsupported, "a GPU has no room for the " + std::to_string(bytes_ >> 20) +
                                         " MiB through which it hands tensors to its peers");
    buffers_ = map_->map_on_all(memory_).data;
  } catch (const Error& error) {
    if (error.code() == Code::Unsupported) memory_ = {};  // nobody has it mapped
    throw;
  }
  if (!map_->avoids_pcie()) return;
  const int multiprocessors = map_->smallest_card().multiprocessors;
  copy_blocks_ = static_cast<unsigned>(gpu::fit_grids({}, multiprocessors, host->size()).push);
}

/// Collective over `host`. Returns false on all its ranks if one of them cannot map all buffers.
bool PeerOutbox::map_pinned(const Session& session, const std::shared_ptr<Group>& host) {
  std::unique_ptr<SharedPinned> own = SharedPinned::make(bytes_);
  const SharedPinned::Handle given = own ? own->handle() : SharedPinned::Handle{};
  const auto gather = [&](std::span<const std::byte> blob) {
    return exchange_blobs(session, host, blob);
  };
  std::vector<SharedPinned::Handle> handles;
  for (const auto& blob : gather(std::as_bytes(std::span(&given, 1)))) {
    std::memcpy(&handles.emplace_back(), blob.data(), sizeof(given));
    const bool is_own = std::ssize(pinned_) == host->rank();
    pinned_.push_back(is_own ? std::exchange(own, nullptr) : SharedPinned::open(handles.back()));
  }
  if (!agree(session, host, std::count(pinned_.begin(), pinned_.end(), nullptr) == 0)) {
    // Ranks in separate user namespaces cannot open each other's files, but can hand them over.
    const std::vector<transport::Descriptor> files =
        transport::pass_files(given.descriptor, gather);
    for (std::size_t rank = 0; rank < files.size(); ++rank) {
      if (pinned_[rank] != nullptr || !files[rank]) continue;
      pinned_[rank] = SharedPinned::open(
          {handles[rank].number, handles[rank].bytes, ::getpid(), files[rank].get()});
    }
  }
  if (!agree(session, host, std::count(pinned_.begin(), pinned_.end(), nullptr) == 0)) {
    pinned_.clear();
    warn_once(session.engine().logger(),
              "the ranks of this host cannot share pinned memory, so the CPU copies all that their "
              "GPUs pass to each other: run them in one container");
    return false;
  }
  for (const auto& memory : pinned_) {
    memory->close_descriptor();
    buffers_.push_back(memory->data());
  }
  return true;
}

std::optional<std::size_t> PeerOutbox::take(std::size_t bytes) {
  bytes = std::max<std::size_t>(1, (bytes + kSlotAlignment - 1) / kSlotAlignment) * kSlotAlignment;
  const std::lock_guard lock(mutex_);
  std::size_t begin = 0;
  for (const auto& [offset, slot] : taken_) {
    if (offset - begin >= bytes) break;
    begin = offset + slot.bytes;
  }
  if (bytes_ - begin < bytes) return std::nullopt;
  taken_.emplace(begin, Slot{bytes, false});
  return begin;
}

void PeerOutbox::give_back(std::size_t offset) noexcept {
  const std::lock_guard lock(mutex_);
  taken_.erase(offset);
}

void PeerOutbox::abandon(std::size_t offset) noexcept {
  const std::lock_guard lock(mutex_);
  if (const auto found = taken_.find(offset); found != taken_.end())
    found->second.is_abandoned = true;
}

void PeerOutbox::reclaim() noexcept {
  const std::lock_guard lock(mutex_);
  std::erase_if(taken_, [](const auto& entry) { return entry.second.is_abandoned; });
}

std::byte* PeerOutbox::at(int world_rank, std::uint64_t offset, std::size_t bytes) const {
  const auto member =
      static_cast<std::size_t>(std::ranges::find(members_, world_rank) - members_.begin());
  if (member >= buffers_.size() || offset % sizeof(std::uint16_t) != 0 || offset > bytes_ ||
      bytes > bytes_ - offset)
    throw Error(Status(Code::Protocol,
                       "rank " + std::to_string(world_rank) + " names " + std::to_string(bytes) +
                           " bytes at " + std::to_string(offset) + ", which its GPU does not share",
                       {}, world_rank));
  return buffers_[member] + offset;
}

}  // namespace tersum::runtime
