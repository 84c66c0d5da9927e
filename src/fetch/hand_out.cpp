// Gives each rank what it must load, from the checkpoints that any of them has read.
#include <algorithm>
#include <map>
#include <set>

#include "src/exchange/checkpoints/merged.hpp"
#include "src/fetch/residuals.hpp"

namespace tersum::fetch {
namespace {

using checkpoint::View;

/// Of one call, which must end within the timeout also on a slow link.
constexpr std::size_t kCallBytes = 16 << 20;

/// One checkpoint that a rank has read.
struct Held {
  std::uint64_t holder, index;     ///< who has it, and where in its list
  std::uint64_t rank, size, step;  ///< of who has saved it
  std::uint64_t bytes;
};
/// The copies of one checkpoint.
using Copies = std::vector<Held>;

/// Returns what all ranks hold, in their order. If one has invalid bytes, all throw.
std::vector<Held> held_by_all(Communicator& communicator, std::span<const View> loaded) {
  constexpr std::size_t kInvalid = ~std::size_t{0};
  std::vector<Held> own;
  std::exception_ptr failure;
  try {
    for (const View bytes : loaded) {
      const Checkpoint saved(bytes);
      own.push_back({static_cast<std::uint64_t>(communicator.rank()), own.size(),
                     static_cast<std::uint64_t>(saved.rank()),
                     static_cast<std::uint64_t>(saved.size()), saved.step(), bytes.size()});
    }
  } catch (const Error&) {
    failure = std::current_exception();
  }
  const std::size_t bytes = failure ? kInvalid : own.size() * sizeof(Held);
  std::vector<std::size_t> counts(static_cast<std::size_t>(communicator.size()));
  communicator.all_gather(&bytes, counts.data(), sizeof(bytes), DType::UInt8).wait();
  if (failure) std::rethrow_exception(failure);
  if (const auto bad = std::ranges::find(counts, kInvalid); bad != counts.end())
    checkpoint::refuse("rank " + std::to_string(bad - counts.begin()) +
                       " cannot read its checkpoint; it says why");
  std::vector<Held> all;
  for (const std::size_t count : counts) all.resize(all.size() + count / sizeof(Held));
  if (!all.empty()) communicator.all_gather_v(own.data(), all.data(), counts, DType::UInt8).wait();
  return all;
}

/// The first checkpoint of the first rank that holds the most.
Held first_of_most(const std::vector<Held>& all) {
  const auto last = std::ranges::max_element(all, {}, &Held::index);
  return *(last - static_cast<std::ptrdiff_t>(last->index));
}

/// Moves checkpoints between the ranks. All of them make the same calls.
class Mover {
 public:
  Mover(Communicator communicator, std::span<const View> loaded)
      : communicator_(std::move(communicator)), loaded_(loaded) {}

  /// Returns the checkpoint on all ranks.
  Bytes to_all(const Copies& copies) {
    std::set<std::uint64_t> holders;
    for (const Held& one : copies) holders.insert(one.holder);
    if (std::ssize(holders) == communicator_.size()) return own_copy(copies);
    const int root = static_cast<int>(copies.front().holder);
    Bytes bytes = communicator_.rank() == root ? own_copy(copies) : Bytes(copies.front().bytes);
    in_pieces(bytes, [&](std::byte* piece, std::size_t count) {
      return communicator_.broadcast(piece, count, DType::UInt8, root);
    });
    return bytes;
  }

  /// Returns the checkpoint on the rank that has saved it, and anything elsewhere.
  Bytes to_its_rank(const Copies& copies) {
    const Held& first = copies.front();
    const int from = static_cast<int>(first.holder), to = static_cast<int>(first.rank);
    const int rank = communicator_.rank();
    if (std::ranges::count(copies, first.rank, &Held::holder) > 0)
      return rank == to ? own_copy(copies) : Bytes();
    Bytes bytes = rank == from ? own_copy(copies) : Bytes(rank == to ? first.bytes : 0);
    in_pieces(bytes, [&](std::byte* piece, std::size_t count) {
      return rank == from ? communicator_.send(piece, count, DType::UInt8, to, {.tag = kTag})
                          : communicator_.receive(piece, count, DType::UInt8, from, {.tag = kTag});
    });
    return bytes;
  }

 private:
  static constexpr int kTag = 0x7e550001;  // the program may send on this communicator too

  Bytes own_copy(const Copies& copies) const {
    const auto rank = static_cast<std::uint64_t>(communicator_.rank());
    const View bytes = loaded_[std::ranges::find(copies, rank, &Held::holder)->index];
    return {bytes.begin(), bytes.end()};
  }
  static void in_pieces(Bytes& bytes, const std::function<Work(std::byte*, std::size_t)>& call) {
    for (std::size_t at = 0; at < bytes.size(); at += kCallBytes)
      call(&bytes[at], std::min(kCallBytes, bytes.size() - at)).wait();
  }

  Communicator communicator_;
  const std::span<const View> loaded_;
};

/// "the checkpoint lacks those of ranks 1 to 3, 5 of its 8"
std::string absent_ranks(const std::map<std::uint64_t, Copies>& present, std::uint64_t size) {
  std::string list;
  const auto add = [&](std::uint64_t first, std::uint64_t end) {
    if (first == end) return;
    list += (list.empty() ? "" : ", ") + std::to_string(first);
    if (end - first > 1) list += " to " + std::to_string(end - 1);
  };
  std::uint64_t next = 0;
  for (const auto& [rank, copies] : present) add(std::exchange(next, rank + 1), rank);
  add(next, size);
  return std::string("the checkpoint lacks those of rank") +
         (size - present.size() > 1 ? "s " : " ") + list + " (of " + std::to_string(size) +
         " ranks)";
}

}  // namespace

States hand_out(Communicator communicator, std::span<const View> loaded) {
  const std::vector<Held> all = held_by_all(communicator, loaded);
  if (all.empty()) return {};
  const Held chosen = first_of_most(all);
  std::map<std::uint64_t, Copies> by_rank;
  Copies merged;
  for (const Held& one : all) {
    if (one.step != chosen.step) continue;
    if (one.size == chosen.size) by_rank[one.rank].push_back(one);
    if (one.size == 1) merged.push_back(one);
  }
  const bool has_all_ranks = by_rank.size() == chosen.size;
  Mover mover(communicator, loaded);
  States states{.holder = static_cast<int>(chosen.holder)};
  if (has_all_ranks && std::cmp_equal(chosen.size, communicator.size())) {
    for (const auto& [rank, copies] : by_rank)
      if (Bytes bytes = mover.to_its_rank(copies); std::cmp_equal(rank, communicator.rank()))
        states.saved.push_back(std::move(bytes));
  } else if (!merged.empty()) {
    states.saved.push_back(mover.to_all(merged));
  } else if (has_all_ranks) {
    for (const auto& [rank, copies] : by_rank) states.saved.push_back(mover.to_all(copies));
  } else {
    checkpoint::Merged sum;
    for (const auto& [rank, copies] : by_rank) sum.add(mover.to_all(copies));
    states.saved.push_back(std::move(sum).finish());
    states.missing = absent_ranks(by_rank, chosen.size);
  }
  return states;
}

}  // namespace tersum::fetch
