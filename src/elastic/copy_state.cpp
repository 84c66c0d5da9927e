// How a newcomer gets the program's state.
#include <algorithm>
#include <cstring>

#include "src/elastic/crew.hpp"
#include "transport/base/hmac.hpp"

namespace tersum::elastic {
namespace {

constexpr std::size_t kPieceBytes = std::size_t{256} << 10;
constexpr std::size_t kMostDonors = 8;  // each makes a copy of its state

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

}  // namespace

std::vector<std::byte> copy_state(Crew& crew, std::span<const std::size_t> donors,
                                  std::span<const std::size_t> takers,
                                  const std::function<std::vector<std::byte>()>& save) {
  donors = donors.first(std::min(donors.size(), kMostDonors));
  const std::size_t rank = crew.rank();
  const bool gives = std::ranges::count(donors, rank) > 0;
  std::vector<std::byte> state = gives ? save() : std::vector<std::byte>();
  std::vector<std::uint64_t> bytes{state.size()};
  crew.broadcast(bytes, donors.front());
  const std::size_t pieces = (bytes.at(0) + kPieceBytes - 1) / kPieceBytes;
  std::vector<std::uint64_t> own(pieces);
  for (std::size_t p = 0; gives && p < pieces; ++p) own[p] = hash_of_piece(piece_of(state, p));
  const std::vector<std::uint64_t> all = crew.gather<std::uint64_t>(own);
  const auto hash = [&](std::size_t donor, std::size_t piece) {
    return all[donor * pieces + piece];
  };

  const bool takes = std::ranges::count(takers, rank) > 0;
  if (takes) state.resize(bytes.at(0));
  std::vector<Message> messages;
  for (const std::size_t taker : takers) {
    for (std::size_t p = 0; p < pieces && (gives || taker == rank); ++p) {
      std::size_t donor = donors[(taker + p) % donors.size()];
      if (hash(donor, p) != hash(donors.front(), p)) donor = donors.front();
      if (donor != rank && taker != rank) continue;
      const std::span<std::byte> piece = piece_of(state, p);
      const int peer = static_cast<int>(gives ? taker : donor);
      messages.push_back({piece.data(), piece.size(), DType::UInt8, peer, gives});
    }
  }
  if (!messages.empty()) crew.await(crew.communicator().send_receive(messages));
  if (!takes) return {};
  for (std::size_t p = 0; p < pieces; ++p) {
    if (hash_of_piece(piece_of(state, p)) != hash(donors.front(), p))
      throw Error(Code::Protocol, "the job's state has arrived with another hash");
  }
  return state;
}

}  // namespace tersum::elastic
