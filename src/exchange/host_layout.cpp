#include "src/exchange/host_layout.hpp"

#include <algorithm>
#include <map>
#include <numeric>

#include "src/exchange/slice_codec.hpp"

namespace tersum::runtime {
namespace {

/// Elements of the blocks in which shares are cut; 0: not inside gradients.
std::size_t share_block(const SliceJob& job) {
  constexpr std::size_t kAlignment = 16;  // kernels are faster then
  const CompressorTraits& traits = job.compressor->traits();
  const std::size_t block = traits.name == "none" ? 1 : traits.block_count;
  return block == 0 ? 0 : (kAlignment + block - 1) / block * block;
}

}  // namespace

HostLayout::HostLayout(const std::vector<int>& ids, int rank) : rank_(rank) {
  std::map<int, std::size_t> places;
  for (const int id : ids) {
    const std::size_t host = places.emplace(id, places.size()).first->second;
    members_.resize(places.size());
    if (ranks() == rank) host_ = host;
    const std::size_t seat = members_[host].size();
    members_[host].push_back(ranks());
    seats_.push_back(seat);
    digest_ = mix(digest_, static_cast<std::uint64_t>(id));
  }
  smallest_ = std::ranges::min_element(members_, {}, &std::vector<int>::size)->size();
}

std::size_t HostLayout::shares(const SliceJob& job) const noexcept {
  return job.owner == SliceJob::kAll ? smallest_ : 1;
}

std::size_t HostLayout::period() const noexcept {
  constexpr std::size_t kBeyondAllSlices = std::size_t{1} << 32U;
  std::size_t slices = 1;
  if (is_even()) return slices;
  for (const std::vector<int>& host : members_)
    slices = std::min(std::lcm(slices, host.size()), kBeyondAllSlices);
  return slices;
}

// Where gradients are not cut, or a host has more ranks than there are shares, the ranks take turns
// from slice to slice. Otherwise the first ones would do all the work.
void HostLayout::cut(SliceJob& job) const {
  job.hosts = this;
  if (!is_even()) job.first_seat = job.slice;
  if (shares(job) == 1) return;
  std::vector<SlicePart> parts;
  auto shared = share_out(job, static_cast<int>(shares(job)), share_block(job));
  if (is_even() && share_block(job) == 0) {
    const auto turn = static_cast<std::ptrdiff_t>(job.slice % shared.size());
    std::ranges::rotate(shared, shared.end() - turn);
  }
  for (std::size_t share = 0; share < shared.size(); ++share) {
    for (const Piece& piece : shared[share]) {
      SlicePart& part = parts.emplace_back(*piece.part);
      part.share = share;
      part.offset += piece.begin;
      part.context.offset += piece.begin;
      part.count = piece.count;
      if (part.result != nullptr) part.result += piece.begin * element_bytes(job.dtype);
    }
  }
  job.parts = std::move(parts);
}

int HostLayout::holder(const SliceJob& job, std::size_t share, std::size_t host) const noexcept {
  std::size_t seat = share + job.first_seat;
  if (job.owner != SliceJob::kAll) seat = seats_[static_cast<std::size_t>(job.owner)];
  return members_[host][seat % members_[host].size()];
}

std::vector<int> HostLayout::holders(const SliceJob& job, std::size_t share) const {
  std::vector<int> ranks;
  for (std::size_t host = 0; host < members_.size(); ++host)
    ranks.push_back(holder(job, share, host));
  return ranks;
}

}  // namespace tersum::runtime
