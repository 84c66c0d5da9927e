#include "cuda/collectives/collectives.hpp"

#include <cuda_runtime_api.h>

#include <algorithm>
#include <atomic>
#include <array>
#include <atomic>
#include <cstring>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "cuda/collectives/copy_engines.hpp"
#include "cuda/collectives/kernels.hpp"
#include "cuda/collectives/plan.hpp"
#include "cuda/compressors/elementwise.hpp"
#include "cuda/core/buffer.hpp"
#include "cuda/core/error.hpp"
#include "cuda/core/launch.hpp"

namespace tersum::gpu {

std::string_view to_string(Algorithm algorithm) noexcept {
  constexpr std::string_view kNames[] = {"auto",          "packets",        "packets-two-shot",
                                         "lines",         "lines-two-shot", "push",
                                         "push-two-shot", "copy-engines"};
  return kNames[static_cast<std::size_t>(algorithm)];
}

namespace {

bool is_two_shot(Algorithm algorithm) noexcept {
  return algorithm == Algorithm::PacketsTwoShot || algorithm == Algorithm::LinesTwoShot ||
         algorithm == Algorithm::PushTwoShot;
}

}  // namespace

struct PeerCommunicator::State {
  PeerMap map;
  PeerSettings settings;
  Grids grids;
  AlgorithmTable table;
  Group group{};  // before the arena, which fills in its geometry
  int device = 0;
  DeviceBuffer arena;
  DeviceBuffer progress;
  PinnedBuffer mailbox;
  DeviceBuffer long_lines, staging;                      // of pairs, when they are needed
  std::optional<CopyEngines> engines;                    // with `staging`
  bool wants_long_lines = false, wants_staging = false;  // by make_room(): nobody asks twice
  bool has_lines = false;
  bool closed = false;

  State(int rank, int size, AllGatherBlobs all_gather, const PeerSettings& wanted)
      : map(rank, size, std::move(all_gather)),
        settings(wanted),
        grids(fit_grids(wanted, map.smallest_card().multiprocessors, size)),
        table(AlgorithmTable::for_ranks(size, wanted.copy_engines)),
        arena(lay_out(group, settings, rank, size)),
        progress(2 * sizeof(Progress)),
        mailbox(sizeof(Mailbox)) {
    check(cudaGetDevice(&device), "cudaGetDevice");
    load_packet_kernels();
    load_line_kernels();
    load_push_kernels();
    load_staging_kernels();
    if (size == 2) load_elementwise();  // to fill the staging memory
    group.cell_blocks = static_cast<std::uint32_t>(grids.cells);
    group.may_launch_early = can_launch_early();
    settings.staging_blocks = grids.staging;
    clear();
    const PeerBuffers arenas = map.map_on_all(arena);
    has_lines = map.agree(map.keeps_lines_whole());
    if (!has_lines) table.lines_bytes = 0;
    std::copy(arenas.data.begin(), arenas.data.end(), group.arena);
    group.progress = progress.as<Progress>();
    group.mailbox = mailbox.as<Mailbox>();
    if (size != 2) return;
    table.lines_bytes = std::min<std::size_t>(table.lines_bytes, kShortRun);
    table.copy_engines_bytes = 0;
    if (settings.lean) return;
    make_room(kLongRun);
    make_room(SIZE_MAX);
  }

  /// What make_room() has to take for runs of `bytes`; nobody asks twice.
  bool lacks_long_lines(std::uint64_t bytes) const noexcept {
    return size() == 2 && bytes > kShortRun && bytes <= kLongRun && has_lines && !wants_long_lines;
  }
  bool lacks_staging(std::uint64_t bytes) const noexcept {
    const std::size_t large =
        AlgorithmTable::for_ranks(2, settings.copy_engines).copy_engines_bytes;
    return size() == 2 && large != 0 && bytes >= large && !wants_staging;
  }

  void make_room(std::uint64_t bytes, bool afford = true) {
    const DeviceGuard guard(device);
    if (lacks_long_lines(bytes)) {
      wants_long_lines = true;
      if (map.agree(afford) && share(long_lines, group.long_lines, 2 * kLongLineBytes))
        table.lines_bytes = kLongRun;
    }
    if (lacks_staging(bytes)) {
      wants_staging = true;
      if (!map.agree(afford) || !share(staging, group.staging, settings.staging_bytes)) return;
      engines.emplace(settings);
      table.copy_engines_bytes = AlgorithmTable::for_ranks(2).copy_engines_bytes;
    }
  }

  /// Takes memory and shows it to the other rank. False on both if one of them has none.
  bool share(DeviceBuffer& memory, std::byte* (&shown)[2], std::size_t bytes) {
    bool has_memory = true;
    try {
      memory = DeviceBuffer(bytes);
      clear(memory);
    } catch (const Error& error) {
      if (error.code() != Code::OutOfMemory) throw;
      has_memory = false;
    }
    if (!map.agree(has_memory)) {
      memory = DeviceBuffer();
      return false;
    }
    const PeerBuffers buffers = map.map(memory);
    if (!map.agree(buffers.complete())) return false;
    std::copy(buffers.data.begin(), buffers.data.end(), shown);
    return true;
  }

  /// As it is before anything has come. Blocks for that alone: other streams may wait for the host.
  void clear(const DeviceBuffer& memory) const {
    if (memory.bytes() == 0) return;
    const Stream stream;
    if (&memory == &staging) {
      fill_words(stream, memory.as<std::uint32_t>(), memory.bytes() / 4, kBlank);
    } else {
      check(cudaMemsetAsync(memory.data(), 0, memory.bytes(), stream.get()), "cudaMemsetAsync");
    }
    stream.synchronize();
  }

  void clear() const {
    for (const DeviceBuffer* memory : {&arena, &progress, &long_lines, &staging}) clear(*memory);
    check(cudaMemset(&progress.as<Progress>()->piece_number, 1, 1), "cudaMemset");
    check(cudaDeviceSynchronize(), "cudaDeviceSynchronize");
  }

  int rank() const noexcept { return group.rank; }
  int size() const noexcept { return group.size; }

  void run(const Exchange& exchange, DType dtype, Algorithm algorithm, StreamView stream) const {
    const DeviceGuard guard(device);
    switch (algorithm) {
      case Algorithm::Packets:
        return launch_packets(group, exchange, dtype, false, stream);
      case Algorithm::Lines:
        return launch_lines(group, exchange, dtype, false, stream);
      case Algorithm::CopyEngines:
        return engines->run(group, exchange, dtype, stream);
      default:
        break;
    }
    Exchange chunked = exchange;
    const int blocks = choose_chunks(chunked, grids.push, size());
    launch_push(group, chunked, dtype, blocks, stream);
  }

  /// Moves runs of which each rank knows only its own: by queues, in chunks of a fixed size.
  void run_uneven(Exchange& exchange, StreamView stream) const {
    const DeviceGuard guard(device);
    set_alignment(exchange, false);
    exchange.chunk_bytes = kSlotBytes;
    launch_push(group, exchange, copy_type(exchange), grids.push, stream);
  }

  /// Throws unless this group can carry out runs of `bytes` in this way.
  void check_possible(Algorithm algorithm, std::uint64_t bytes) const {
    const auto refuse = [&](Code code, const std::string& why) {
      throw Error(code, std::string(to_string(algorithm)) + " " + why);
    };
    const auto limit = [&](std::size_t most) {
      if (bytes > most)
        refuse(Code::InvalidArgument, "hold at most " + std::to_string(most) + " bytes");
    };
    switch (algorithm) {
      case Algorithm::Packets:
      case Algorithm::PacketsTwoShot:
        return limit(kPacketCapacity);
      case Algorithm::Lines:
      case Algorithm::LinesTwoShot:
        if (!has_lines)
          refuse(Code::Unsupported, "need NVLink between GPUs of one kind: 8.0, 9.0 or 10.x");
        return limit(size() == 2 && !group.long_lines[0] ? kShortRun : line_capacity(size()));
      case Algorithm::CopyEngines:
        if (!engines) refuse(Code::Unsupported, "serve two ranks, with the setting copy_engines");
        return;
      default:
        return;
    }
  }

  /// An exchange whose runs are set, of at most `bytes` each. Without a dtype bytes only move.
  void carry_out(Exchange& exchange, std::optional<DType> dtype, std::uint64_t bytes,
                 Algorithm algorithm, StreamView stream) const {
    if (algorithm == Algorithm::Auto) algorithm = choose_exchange(table, bytes);
    if (is_two_shot(algorithm)) {
      throw Error(Code::InvalidArgument,
                  std::string(to_string(algorithm)) + " is for all_reduce only");
    }
    check_possible(algorithm, bytes);
    set_alignment(exchange, algorithm == Algorithm::Packets);
    run(exchange, dtype ? *dtype : copy_type(exchange), algorithm, stream);
  }

  void all_reduce_two_shot(const Exchange& shares, DType dtype, Algorithm algorithm,
                           StreamView stream) const {
    const DeviceGuard guard(device);
    if (algorithm == Algorithm::PacketsTwoShot)
      return launch_packets(group, shares, dtype, true, stream);
    if (algorithm == Algorithm::LinesTwoShot)
      return launch_lines(group, shares, dtype, true, stream);
    const std::uint64_t own = shares.place[rank()].offset;
    Exchange scatter = shares;  // each share goes to its owner
    for (int peer = 0; peer < size(); ++peer) {
      scatter.send[peer] = shares.place[peer];
      scatter.place[peer] = shares.place[rank()];
    }
    run(scatter, dtype, Algorithm::Push, stream);
    Exchange gather = shares;
    gather.combine = false;
    gather.input = shares.output + own;
    for (int peer = 0; peer < size(); ++peer) {
      gather.send[peer] = {0, shares.place[rank()].bytes};
    }
    run(gather, copy_type(gather), Algorithm::Push, stream);
  }
};

PeerCommunicator::PeerCommunicator(int rank, int size, AllGatherBlobs all_gather,
                                   PeerSettings settings) {
  if (size > kMaxPeers) {
    throw Error(
        Code::Unsupported,  // callers then take another way
        std::to_string(size) + " ranks: a group of peers has at most " + std::to_string(kMaxPeers));
  }
  state_ = std::make_unique<State>(rank, size, std::move(all_gather), settings);
}

PeerCommunicator::~PeerCommunicator() {
  if (!state_->closed) abort();  // ends kernels that would wait for peers
}

int PeerCommunicator::rank() const noexcept {
  return state_->rank();
}

int PeerCommunicator::size() const noexcept {
  return state_->size();
}

int PeerCommunicator::device() const noexcept {
  return state_->device;
}

const Group& PeerCommunicator::group() const noexcept {
  return state_->group;
}

void PeerCommunicator::make_room(std::uint64_t bytes, bool afford) {
  state_->make_room(bytes, afford);
}

bool PeerCommunicator::has_room(std::uint64_t bytes) const noexcept {
  return !state_->lacks_long_lines(bytes) && !state_->lacks_staging(bytes);
}

Algorithm PeerCommunicator::all_reduce_algorithm(std::size_t bytes) const noexcept {
  return choose_all_reduce(state_->table, bytes, size());
}

void PeerCommunicator::all_reduce(const void* input, void* output, std::size_t count, DType dtype,
                                  ReduceOp op, StreamView stream, Scales scales,
                                  Algorithm algorithm) {
  if (count == 0) return;
  const std::uint64_t bytes = count * element_bytes(dtype);
  Exchange exchange = new_exchange(input, output, {op, scales.pre, scales.post});
  algorithm = algorithm == Algorithm::Auto ? all_reduce_algorithm(bytes)
                                           : without_idle_step(algorithm, size());
  exchange.combine = true;
  if (is_two_shot(algorithm)) {
    const std::uint64_t share = share_bytes(bytes, size());
    state_->check_possible(algorithm, share);
    for (int peer = 0; peer < size(); ++peer) {
      exchange.place[peer] = share_of(bytes, share, peer);
    }
    set_alignment(exchange, algorithm == Algorithm::PacketsTwoShot);
    return state_->all_reduce_two_shot(exchange, dtype, algorithm, stream);
  }
  for (int peer = 0; peer < size(); ++peer) {
    exchange.send[peer] = exchange.place[peer] = {0, bytes};
  }
  state_->carry_out(exchange, dtype, bytes, algorithm, stream);
}

void PeerCommunicator::reduce_scatter(const void* input, void* output, std::size_t count,
                                      DType dtype, ReduceOp op, StreamView stream, Scales scales,
                                      Algorithm algorithm) {
  Exchange exchange = new_exchange(input, output, {op, scales.pre, scales.post});
  if (count == 0) return;
  const std::uint64_t bytes = count * element_bytes(dtype);
  exchange.combine = true;
  for (int peer = 0; peer < size(); ++peer) {
    exchange.send[peer] = {static_cast<std::uint64_t>(peer) * bytes, bytes};
    exchange.place[peer] = {0, bytes};
  }
  state_->carry_out(exchange, dtype, bytes, algorithm, stream);
}

void PeerCommunicator::all_gather(const void* input, void* output, std::size_t count, DType dtype,
                                  StreamView stream, Algorithm algorithm) {
  std::array<std::size_t, kMaxPeers> counts;
  counts.fill(count);
  const auto ranks = static_cast<std::size_t>(size());
  all_gather_v(input, output, std::span(counts).first(ranks), dtype, stream, algorithm);
}

void PeerCommunicator::broadcast(const void* input, void* output, std::size_t count, DType dtype,
                                 int root, StreamView stream, Algorithm algorithm) {
  Exchange exchange = new_exchange(input, output, {});
  if (count == 0) return;
  const std::uint64_t bytes = count * element_bytes(dtype);
  if (rank() == root) {
    for (int peer = 0; peer < size(); ++peer) exchange.send[peer] = {0, bytes};
  }
  exchange.place[root] = {0, bytes};
  state_->carry_out(exchange, std::nullopt, bytes, algorithm, stream);
}

void PeerCommunicator::reduce(const void* input, void* output, std::size_t count, DType dtype,
                              ReduceOp op, int root, StreamView stream, Scales scales,
                              Algorithm algorithm) {
  Exchange exchange = new_exchange(input, output, {op, scales.pre, scales.post});
  if (count == 0) return;
  const std::uint64_t bytes = count * element_bytes(dtype);
  exchange.send[root] = {0, bytes};
  if (rank() == root) {
    exchange.combine = true;
    for (int peer = 0; peer < size(); ++peer) exchange.place[peer] = {0, bytes};
  }
  state_->carry_out(exchange, dtype, bytes, algorithm, stream);
}

void PeerCommunicator::all_to_all(const void* input, void* output, std::size_t count, DType dtype,
                                  StreamView stream, Algorithm algorithm) {
  Exchange exchange = new_exchange(input, output, {});
  if (count == 0) return;
  const std::uint64_t bytes = count * element_bytes(dtype);
  for (int peer = 0; peer < size(); ++peer) {
    exchange.send[peer] = {static_cast<std::uint64_t>(peer) * bytes, bytes};
    exchange.place[peer] = exchange.send[peer];
  }
  state_->carry_out(exchange, std::nullopt, bytes, algorithm, stream);
}

void PeerCommunicator::all_gather_v(const void* input, void* output,
                                    std::span<const std::size_t> counts, DType dtype,
                                    StreamView stream, Algorithm algorithm) {
  Exchange exchange = new_exchange(input, output, {});
  place_runs(exchange.place, counts, element_bytes(dtype));
  std::uint64_t longest = 0;
  for (int peer = 0; peer < size(); ++peer) {
    exchange.send[peer] = {0, exchange.place[rank()].bytes};
    longest = std::max(longest, exchange.place[peer].bytes);
  }
  if (longest > 0) state_->carry_out(exchange, std::nullopt, longest, algorithm, stream);
}

void PeerCommunicator::all_to_all_v(const void* input, std::span<const std::size_t> send_counts,
                                    void* output, std::span<const std::size_t> receive_counts,
                                    DType dtype, StreamView stream) {
  Exchange exchange = new_exchange(input, output, {});
  place_runs(exchange.send, send_counts, element_bytes(dtype));
  place_runs(exchange.place, receive_counts, element_bytes(dtype));
  if (size() > 2) return state_->run_uneven(exchange, stream);
  // Each rank of a pair knows all runs that travel; those that stay are nobody else's business.
  Range& kept = exchange.send[rank()];
  if (kept.bytes > 0) {
    const DeviceGuard guard(state_->device);
    check(cudaMemcpyAsync(exchange.output + exchange.place[rank()].offset,
                          exchange.input + kept.offset, kept.bytes, cudaMemcpyDeviceToDevice,
                          stream.get()),
          "cudaMemcpyAsync");
  }
  kept.bytes = exchange.place[rank()].bytes = 0;
  if (size() == 1) return;
  const std::uint64_t longest =
      std::max(exchange.send[1 - rank()].bytes, exchange.place[1 - rank()].bytes);
  if (longest > 0) state_->carry_out(exchange, std::nullopt, longest, Algorithm::Auto, stream);
}

void PeerCommunicator::exchange(std::span<const Message> messages, StreamView stream) {
  const DeviceGuard guard(state_->device);
  std::vector<Message> left(messages.begin(), messages.end());
  std::erase_if(left, [](const Message& message) { return message.bytes == 0; });
  while (!left.empty()) {  // the first of each way, then the second of each
    Exchange next = new_exchange(nullptr, nullptr, {});
    std::erase_if(left, [&](const Message& message) {
      Range& run = (message.sending ? next.send : next.place)[message.peer];
      if (run.bytes > 0) return false;
      run = {reinterpret_cast<std::uintptr_t>(message.data), message.bytes};
      return true;
    });
    set_alignment(next, false);
    next.overlaps = false;
    next.chunk_bytes = kSlotBytes;
    launch_push(for_messages(state_->group), next, copy_type(next), state_->grids.messages, stream);
  }
}

void PeerCommunicator::barrier(StreamView stream) {
  state_->run(new_exchange(nullptr, nullptr, {}), DType::UInt8, Algorithm::Packets, stream);
}

void PeerCommunicator::set_timeout(std::chrono::milliseconds timeout) noexcept {
  std::atomic_ref(state_->group.timeout_ns)
      .store(static_cast<std::uint64_t>(timeout.count()) * 1'000'000, std::memory_order_relaxed);
}

void PeerCommunicator::abort() noexcept {
  *reinterpret_cast<volatile std::uint32_t*>(&state_->group.mailbox->abort) = 1;
}

Status PeerCommunicator::status() const {
  const auto* mailbox = reinterpret_cast<const volatile Mailbox*>(state_->group.mailbox);
  const auto code = static_cast<Code>(mailbox->code);
  if (code == Code::Ok) return Status::ok();
  std::atomic_thread_fence(std::memory_order_acquire);
  const int peer = mailbox->peer;
  if (code == Code::Aborted) return Status(code, "the collectives of this group were aborted");
  const std::string who = peer < 0 ? "a peer" : "rank " + std::to_string(peer);
  if (code == Code::Protocol) {
    return Status(code, who + " has sent a payload with a scale that no encoder makes", {}, peer);
  }
  if (code == Code::PeerLost)  // of the group alone: the process may be well
    return Status(Code::Timeout, who + " has given up", {}, peer);
  const std::uint64_t ms = std::atomic_ref(state_->group.timeout_ns).load() / 1'000'000;
  return Status(code, who + " did not come within " + std::to_string(ms) + " ms", {}, peer);
}

void PeerCommunicator::renew(AllGatherBlobs all_gather) {
  const DeviceGuard guard(state_->device);
  abort();
  check(cudaDeviceSynchronize(), "cudaDeviceSynchronize");
  state_->map.meet_by(std::move(all_gather));
  state_->map.agree(true);  // nobody writes into anybody's memory any more
  state_->clear();
  std::memset(state_->mailbox.data(), 0, state_->mailbox.bytes());
  state_->map.agree(true);  // and all may
}

void PeerCommunicator::close() {
  const DeviceGuard guard(state_->device);
  check(cudaDeviceSynchronize(), "cudaDeviceSynchronize");
  state_->map.agree(true);
  state_->map.close();
  state_->closed = true;
}

}  // namespace tersum::gpu
