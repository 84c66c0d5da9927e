#include "src/elastic/state_copy.hpp"

#include <algorithm>
#include <cstring>
#include <deque>

#include "transport/base/hmac.hpp"

namespace tersum::elastic {
namespace {

constexpr std::size_t kPieceBytes = std::size_t{256} << 10;
constexpr std::size_t kMostDonors = 8;  // each makes a copy of its state
constexpr int kTag = 1;                 // so that no other message waits for the state

// Where it makes room, each donor has so many pieces in each of so many rounds under way.
constexpr std::size_t kPiecesInRound = 2, kRoundsUnderWay = 2;

std::span<std::byte> piece_of(std::vector<std::byte>& state, std::size_t piece) {
  const auto rest = std::span(state).subspan(std::min(piece * kPieceBytes, state.size()));
  return rest.first(std::min(kPieceBytes, rest.size()));
}

std::uint64_t hash_of_piece(std::span<const std::byte> piece) {
  namespace control = transport::control;
  std::uint64_t hash = 0;
  std::memcpy(&hash, control::hmac_sha256(control::as_bytes("state"), {piece}).data(),
              sizeof(hash));
  return hash;
}

/// Also after an Error none of them is pending.
void send_in_rounds(Communicator& all, const std::vector<std::vector<Message>>& rounds) {
  CallOptions options;
  options.tag = kTag;
  options.may_spoil = true;  // a failed copy is dropped, so the pieces need no second buffer
  std::deque<Work> works;
  try {
    for (const std::vector<Message>& round : rounds) {
      if (!round.empty()) works.push_back(all.send_receive(round, options));
      for (; works.size() >= kRoundsUnderWay; works.pop_front()) works.front().wait();
    }
    for (; !works.empty(); works.pop_front()) works.front().wait();
  } catch (const Error& error) {
    all.abort(error.what());
    outwait(std::vector(works.begin(), works.end()));
    throw;
  }
}

}  // namespace

StateCopy::StateCopy(Crew& crew, std::span<const std::size_t> donors,
                     std::span<const std::size_t> takers,
                     const std::function<std::vector<std::byte>()>& save, bool makes_room) {
  donors = donors.first(std::min(donors.size(), kMostDonors));
  const std::size_t rank = crew.rank();
  const bool gives = std::ranges::count(donors, rank) > 0;
  std::vector<std::byte> state = gives ? save() : std::vector<std::byte>();
  std::vector<std::uint64_t> bytes{state.size()};
  crew.broadcast(bytes, donors.front());
  const std::size_t pieces = (bytes.at(0) + kPieceBytes - 1) / kPieceBytes;
  std::vector<std::uint64_t> hashes(pieces);
  for (std::size_t p = 0; gives && p < pieces; ++p) hashes[p] = hash_of_piece(piece_of(state, p));
  const std::vector<std::uint64_t> all = crew.gather<std::uint64_t>(hashes);
  for (std::size_t p = 0; p < pieces; ++p) hashes[p] = all[donors.front() * pieces + p];

  const bool takes = std::ranges::count(takers, rank) > 0;
  if (takes) state.resize(bytes.at(0));
  const std::size_t in_round = makes_room ? kPiecesInRound * donors.size() : pieces + 1;
  std::vector<std::vector<Message>> rounds(pieces / in_round + 1);
  for (const std::size_t taker : takers) {
    for (std::size_t p = 0; p < pieces && (gives || taker == rank); ++p) {
      std::size_t donor = donors[(taker + p) % donors.size()];
      if (all[donor * pieces + p] != hashes[p]) donor = donors.front();
      if (donor != rank && taker != rank) continue;
      const std::span<std::byte> piece = piece_of(state, p);
      const int peer = static_cast<int>(gives ? taker : donor);
      rounds[p / in_round].push_back({piece.data(), piece.size(), DType::UInt8, peer, gives});
    }
  }
  auto copy = [communicator = crew.communicator(), rounds = std::move(rounds),
               hashes = std::move(hashes), takes](std::vector<std::byte> own) mutable {
    send_in_rounds(communicator, rounds);
    if (!takes) return std::vector<std::byte>();
    for (std::size_t p = 0; p < hashes.size(); ++p) {
      if (hash_of_piece(piece_of(own, p)) != hashes[p])
        throw Error(Code::Protocol, "the job's state has arrived with another hash");
    }
    return own;
  };
  state_ = std::async(std::launch::async, std::move(copy), std::move(state));
}

bool StateCopy::wait(std::chrono::milliseconds timeout) const {
  return state_.wait_for(timeout) == std::future_status::ready;
}

}  // namespace tersum::elastic
