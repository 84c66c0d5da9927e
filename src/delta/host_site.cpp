// A DeltaGather for tensors in host memory. Messages arrive in the output, also codes.
#include <algorithm>
#include <array>
#include <atomic>
#include <cstring>
#include <exception>
#include <functional>
#include <memory>
#include <utility>
#include <vector>

#include "src/collectives/device_collectives.hpp"
#include "src/delta/coder.hpp"
#include "src/delta/pages.hpp"
#include "src/delta/site.hpp"
#include "src/engine/engine.hpp"
#include "src/engine/external_event.hpp"

namespace tersum::delta {
namespace {

constexpr std::size_t kHostPiecesInRound = 16;
/// Work on fewer bytes is shorter than a trip to the pool and back.
constexpr std::size_t kInlineBytes = std::size_t{64} << 10;

/// Calls of one function that run on the pool while the engine goes on.
class PoolJobs {
 public:
  /// Starts function(i) for all i < count, which touch so many `bytes` together.
  PoolJobs(runtime::Engine& engine, std::size_t count, std::size_t bytes,
           std::function<void(std::size_t)> function)
      : function_(std::move(function)), errors_(count), left_(count) {
    runtime::WorkerPool& pool = engine.pool(kPieceBytes);
    if (count == 0 || bytes < kInlineBytes || !pool.available()) {
      for (std::size_t i = 0; i < count; ++i) call(i);
      done_.happen();
      return;
    }
    for (std::size_t i = 0; i < count; ++i) {
      pool.run([this, &engine, i] {
        call(i);
        if (--left_ == 0) engine.submit(runtime::make_command([this] { done_.happen(); }));
      });
    }
  }

  /// Waits for the jobs, if there are any, and destroys them. Returns their first exception.
  static runtime::Task<std::exception_ptr> end(runtime::Operation& op,
                                               std::unique_ptr<PoolJobs> jobs) {
    if (!jobs) co_return nullptr;
    auto ending = jobs->done_.in(op);
    co_await ending;
    for (const std::exception_ptr& error : jobs->errors_)
      if (error) co_return error;
    co_return nullptr;
  }

 private:
  void call(std::size_t i) noexcept {
    try {
      function_(i);
    } catch (...) {
      errors_[i] = std::current_exception();
    }
  }

  const std::function<void(std::size_t)> function_;
  std::vector<std::exception_ptr> errors_;
  std::atomic<std::size_t> left_;
  runtime::ExternalEvent done_;
};

/// The pool packs and unpacks, one job for each piece.
class HostWorkspace final : public Workspace {
 public:
  explicit HostWorkspace(const Context& context) : context_(context), call_(context.call) {}

  void pack(const Round& round) override {
    Slot& slot = slots_[round.slot];
    if (context_.sends_changes && slot.codes.empty())
      slot.codes = context_.op.scratch(call_.bytes_of(0, context_.rounds.pieces_in_round));
    slot.messages.resize(round.size());
    slot.packing = std::make_unique<PoolJobs>(
        context_.engine, round.size(), call_.bytes_of(round.first, round.end),
        [this, &slot, round](std::size_t i) { slot.messages[i] = pack_piece(round, i); });
  }
  runtime::Task<> packed(const Round& round) override { return end(slots_[round.slot].packing); }
  std::span<const std::byte> message(const Round& round, std::size_t piece) const override {
    return slots_[round.slot].messages[piece - round.first];
  }

  std::span<std::byte> inbox(const Round& round, std::size_t held, std::size_t piece) override {
    return near(round, context_.memory.held()[held], piece);
  }
  void unpack(const Round& round, std::span<Received> pieces) override {
    std::size_t bytes = 0;
    for (const Received& one : pieces) bytes += call_.length_of(one.piece);
    context_.memory.count_cpu(bytes);
    slots_[round.slot].unpacking = std::make_unique<PoolJobs>(
        context_.engine, pieces.size(), context_.copies != nullptr ? bytes : 0,
        [this, round, pieces](std::size_t i) {
          pieces[i].outcome = unpack_piece(round, pieces[i]);
        });
  }
  runtime::Task<> unpacked(const Round& round) override {
    return end(slots_[round.slot].unpacking);
  }

  runtime::Task<std::uint64_t> offer(const Round& /*round*/) override { co_return 0; }
  std::span<std::byte> near(const Round& /*round*/, int owner, std::size_t piece) override {
    return {call_.place_of(owner, piece), call_.length_of(piece)};
  }
  void fetch(const Round& /*round*/, const Neighbour& /*from*/, std::uint64_t /*offer*/) override {}
  runtime::Task<> fetched(const Round& /*round*/) override { co_return; }

  void finish() override {
    for (const Slot& slot : slots_) context_.op.give_back(slot.codes);
  }
  runtime::Task<> drain() override {
    for (Slot& slot : slots_) {
      for (std::unique_ptr<PoolJobs>* jobs : {&slot.packing, &slot.unpacking}) {
        runtime::Task<std::exception_ptr> ending = PoolJobs::end(context_.op, std::move(*jobs));
        co_await ending;
      }
    }
  }

 private:
  struct Slot {
    std::span<std::byte> codes;  ///< scratch memory of the operation
    std::vector<std::span<const std::byte>> messages;
    std::unique_ptr<PoolJobs> packing, unpacking;
  };

  runtime::Task<> end(std::unique_ptr<PoolJobs>& jobs) const {
    runtime::Task<std::exception_ptr> ending = PoolJobs::end(context_.op, std::move(jobs));
    const std::exception_ptr error = co_await ending;
    if (error) std::rethrow_exception(error);
  }

  /// Returns the message of the round's own piece number `i`.
  std::span<const std::byte> pack_piece(const Round& round, std::size_t i) {
    const std::size_t piece = round.first + i;
    const std::span own(call_.input + piece * kPieceBytes, call_.length_of(piece));
    std::span<const std::byte> code;
    if (context_.sends_changes) {
      std::byte* const room = &slots_[round.slot].codes[i * kPieceBytes];
      code = {room, Coder::of_this_thread().encode(own, copy_of(0, piece), room)};
    } else if (context_.copies != nullptr) {
      std::memcpy(copy_of(0, piece), own.data(), own.size());
    }
    if (std::byte* const place = inbox(round, 0, piece).data(); place != own.data())
      std::memcpy(place, own.data(), own.size());
    context_.memory.count_cpu(own.size());
    return code.empty() ? own : code;
  }

  Received::Outcome unpack_piece(const Round& round, const Received& one) {
    const auto place = inbox(round, one.held, one.piece);
    if (one.bytes == place.size()) {
      if (context_.copies != nullptr)
        std::memcpy(copy_of(one.held, one.piece), place.data(), one.bytes);
      return Received::Outcome::Right;
    }
    try {
      std::byte* const copy = copy_of(one.held, one.piece);
      const bool is_right = Coder::of_this_thread().decode(place.first(one.bytes), copy, place);
      return is_right ? Received::Outcome::Right : Received::Outcome::Wrong;
    } catch (const Error& error) {
      if (error.code() != Code::Protocol) throw;
      return Received::Outcome::Malformed;
    }
  }

  std::byte* copy_of(std::size_t held, std::size_t piece) const {
    return context_.copies->part(held) + piece * kPieceBytes;
  }

  const Context& context_;
  const Call& call_;
  std::array<Slot, Round::kSlots> slots_;
};

class HostSite final : public Site {
 public:
  explicit HostSite(std::size_t held) : held_(held) {}

  std::shared_ptr<DeltaCopies> allocate(std::size_t count, std::size_t bytes) override {
    struct Owner {
      Owner(std::size_t parts, std::size_t part_bytes)
          : pages(parts * part_bytes), copies{pages.bytes(), part_bytes, part_bytes} {}
      Pages pages;
      DeltaCopies copies;
    };
    const auto owner = std::make_shared<Owner>(count, bytes);
    return {owner, &owner->copies};
  }

  Readiness admit(const Call& call, Stream /*stream*/) override {
    if (runtime::is_device_memory(call.input) || runtime::is_device_memory(call.output))
      throw Error(Code::InvalidArgument,
                  "all_gather of '" + call.key +
                      "': this DeltaGather takes host memory. For tensors on a GPU, make one whose "
                      "place is pinned or device memory");
    return {};
  }

  Difference compare(const std::byte* sent, std::span<const Shard> shards,
                     Stream /*stream*/) override {
    const auto is_on_gpu = [](const Shard& one) { return runtime::is_device_memory(one.data); };
    if (runtime::is_device_memory(sent) || std::ranges::any_of(shards, is_on_gpu))
      throw Error(Code::InvalidArgument,
                  "this DeltaGather compares shards in host memory. For tensors on a GPU, make one "
                  "whose place is pinned or device memory");
    return differ_on_host(sent, shards);
  }

  std::size_t pieces_in_round() const noexcept override { return kHostPiecesInRound; }
  bool has_outboxes() const noexcept override { return false; }
  Sizes sizes() const override { return {.round_bytes = held_ * kHostPiecesInRound * kPieceBytes}; }
  std::vector<Room> rooms_for(const Call& /*call*/, const Rounds& /*rounds*/) override {
    return {};
  }
  std::unique_ptr<Workspace> workspace(const Context& context) override {
    return std::make_unique<HostWorkspace>(context);
  }
  runtime::Task<> read_copy(runtime::Operation& /*op*/, const std::byte* kept,
                            std::span<std::byte> to) override {
    std::memcpy(to.data(), kept, to.size());
    co_return;
  }

 private:
  const std::size_t held_;
};

}  // namespace

std::shared_ptr<Site> open_host_site(const DeltaMemory& memory) {
  return std::make_shared<HostSite>(memory.held().size());
}

}  // namespace tersum::delta
