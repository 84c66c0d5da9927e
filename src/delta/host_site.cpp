// A DeltaGather for tensors in host memory. Messages arrive in the output, also codes.
#include <array>
#include <cstring>
#include <vector>

#include "src/collectives/device_collectives.hpp"
#include "src/delta/coder.hpp"
#include "src/delta/pages.hpp"
#include "src/delta/site.hpp"

namespace tersum::delta {
namespace {

constexpr std::size_t kHostPiecesInRound = 16;

/// The CPU does all work in encode() and take(), so the other steps have nothing to start or await.
class HostWorkspace final : public Workspace {
 public:
  explicit HostWorkspace(const Context& context) : context_(context), call_(context.call) {}

  void find(const Round& round) override {
    is_right_[round.slot].assign(context_.memory.held().size() * round.size(), 0);
  }
  runtime::Task<std::size_t> found(const Round& round) override {
    co_return call_.bytes_of(round.first, round.end);
  }

  std::size_t encode(const Round& round, std::size_t piece, std::byte* code) override {
    const auto own = input(piece);
    std::size_t coded = 0;
    if (context_.sends_changes)
      coded = Coder::of_this_thread().encode(own, copy_of(0, piece), code);
    else if (context_.copies != nullptr)
      std::memcpy(copy_of(0, piece), own.data(), own.size());
    if (std::byte* const place = inbox(round, 0, piece).data(); place != own.data())
      std::memcpy(place, own.data(), own.size());
    context_.memory.count_cpu(own.size());
    return coded;
  }

  runtime::Task<std::span<const std::byte>> whole(const Round& /*round*/,
                                                  std::size_t piece) override {
    co_return input(piece);
  }

  std::span<std::byte> inbox(const Round& round, std::size_t held, std::size_t piece) override {
    return near(round, context_.memory.held()[held], piece);
  }
  std::size_t cost_of_taking(std::size_t piece, std::size_t /*bytes*/) const override {
    return context_.copies != nullptr ? call_.length_of(piece) : 0;
  }

  void take(const Round& round, std::size_t held, std::size_t piece, std::size_t bytes) override {
    const auto place = inbox(round, held, piece);
    bool is_right = true;
    if (bytes < place.size())
      is_right = Coder::of_this_thread().decode(place.first(bytes), copy_of(held, piece), place);
    else if (context_.copies != nullptr)
      std::memcpy(copy_of(held, piece), place.data(), bytes);
    is_right_[round.slot][index_of(round, held, piece)] = is_right ? 1 : 0;
    context_.memory.count_cpu(place.size());
  }

  void apply(const Round& /*round*/) override {}
  runtime::Task<> applied(const Round& /*round*/) override { co_return; }
  bool is_right(const Round& round, std::size_t held, std::size_t piece) const override {
    return is_right_[round.slot][index_of(round, held, piece)] != 0;
  }

  std::uint64_t offer(const Round& /*round*/) const override { return 0; }
  std::span<std::byte> near(const Round& /*round*/, int owner, std::size_t piece) override {
    return {call_.place_of(owner, piece), call_.length_of(piece)};
  }
  void fetch(const Round& /*round*/, const Neighbour& /*from*/, std::uint64_t /*offer*/) override {}
  runtime::Task<> fetched(const Round& /*round*/) override { co_return; }
  runtime::Task<> drain() override { co_return; }

 private:
  static std::size_t index_of(const Round& round, std::size_t held, std::size_t piece) {
    return held * round.size() + piece - round.first;
  }
  std::span<const std::byte> input(std::size_t piece) const {
    return {call_.input + piece * kPieceBytes, call_.length_of(piece)};
  }
  std::byte* copy_of(std::size_t held, std::size_t piece) const {
    return context_.copies->part(held) + piece * kPieceBytes;
  }

  const Context& context_;
  const Call& call_;
  std::array<std::vector<std::uint8_t>, Round::kSlots> is_right_;  // bytes, for several threads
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

  std::size_t pieces_in_round() const noexcept override { return kHostPiecesInRound; }
  bool has_outboxes() const noexcept override { return false; }
  Sizes sizes() const override { return {.round_bytes = held_ * kHostPiecesInRound * kPieceBytes}; }
  Room room_for(const Call& /*call*/) override { return {}; }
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
