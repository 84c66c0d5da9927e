#include "compressors/rounds/entries.hpp"

#include <algorithm>
#include <iterator>
#include <limits>
#include <string>

#include "compressors/selection/largest.hpp"
#include "compressors/wire/elias_fano.hpp"
#include "compressors/wire/payload.hpp"

namespace tersum::compressors {
namespace {

/// Values, then indices: the body of a topk payload.
Entries read(const EliasFanoLayout& layout, std::span<const std::byte> body) {
  Entries entries;
  entries.reserve(layout.kept());
  EliasFanoReader indices(layout, body.subspan(layout.kept() * sizeof(float)));
  for (std::size_t i = 0; i < layout.kept(); ++i)
    entries.push_back({static_cast<std::uint32_t>(indices.next()), load<float>(body.data(), i)});
  return entries;
}

}  // namespace

std::unique_ptr<CompressorState> EntriesMethod::make_shaped_state(
    std::span<const std::size_t> shape) const {
  if (!has_arrays()) return make_numbers();
  return std::make_unique<StepBuffers>(2, element_count(shape), make_numbers());
}

Rounds EntriesMethod::exchange(Contribution part) const {
  StepBuffers* const state = has_arrays() ? &buffers(part, part.input.size()) : nullptr;
  MomentumArrays arrays;
  if (state != nullptr) {
    arrays = {state->current(0, 0), state->next(0, 0), state->current(1, 0), state->next(1, 0)};
    part.state = state->inner();
  }
  for (Rounds rounds = exchange_by(host_passes(), part, arrays); rounds.next();)
    co_yield rounds.round();
  if (state != nullptr) state->mark_written(0, part.input.size());
}

Entries largest(const Entries& entries, std::size_t kept, Entries& rest) {
  Entries chosen = entries;
  keep_largest(kept, chosen);
  std::ranges::set_difference(entries, chosen, std::back_inserter(rest), {}, &Element::position,
                              &Element::position);
  return chosen;
}

Entries merge(const Entries& a, const Entries& b) {
  Entries merged;
  merged.reserve(a.size() + b.size());
  std::size_t i = 0, j = 0;
  while (i < a.size() || j < b.size()) {
    if (j == b.size() || (i < a.size() && a[i].position < b[j].position)) {
      merged.push_back(a[i++]);
    } else if (i == a.size() || b[j].position < a[i].position) {
      merged.push_back(b[j++]);
    } else {
      merged.push_back({a[i].position, a[i].value + b[j].value});
      ++i, ++j;
    }
  }
  return merged;
}

std::size_t packed_bytes(std::size_t kept, std::size_t count) {
  return sizeof(std::uint64_t) + kept * sizeof(float) + EliasFanoLayout(count, kept).bytes();
}

std::vector<std::byte> pack(const Entries& entries, std::size_t count) {
  const EliasFanoLayout layout(count, entries.size());
  std::vector<std::byte> bytes(packed_bytes(entries.size(), count));
  store<std::uint64_t>(bytes.data(), 0, entries.size());
  std::byte* const values = bytes.data() + sizeof(std::uint64_t);
  EliasFanoWriter indices(layout, values + entries.size() * sizeof(float));
  for (std::size_t i = 0; i < entries.size(); ++i) {
    store(values, i, entries[i].value);
    indices.put(entries[i].position);
  }
  if (entries.size() > 0) indices.finish();
  return bytes;
}

Entries unpack(std::span<const std::byte> bytes, std::size_t count,
               const CompressorTraits& traits) {
  if (bytes.size() < sizeof(std::uint64_t)) refuse_payload(traits, "cut off");
  const std::size_t kept = load<std::uint64_t>(bytes.data());
  if (kept > count || bytes.size() != packed_bytes(kept, count))
    refuse_payload(traits, "its size is not that of as many elements as it says");
  const EliasFanoLayout layout(count, kept);
  const auto body = bytes.subspan(sizeof(std::uint64_t));
  if (kept > 0 && !valid_elias_fano(layout, body.subspan(kept * sizeof(float))))
    refuse_payload(traits, "indices are not increasing numbers below count");
  return read(layout, body);
}

Rounds sum_entries(Passes& passes, Contribution part, Entries own, const CompressorTraits& traits) {
  const std::size_t count = part.sum.size(), bytes = packed_bytes(own.size(), count);
  const Destination sum{part.sum.data(), Destination::kAdd};
  passes.clear(part.sum);
  if (!merges_payloads(bytes, count, static_cast<std::size_t>(part.ranks))) {
    std::vector<float> all(count);
    host_passes().put(own, {all.data(), Destination::kAdd});
    co_yield Reduce(std::span(all));
    passes.put(select_reaching(all, std::numeric_limits<float>::denorm_min()), sum);
    co_return;
  }
  const std::vector<std::byte> packed = pack(own, count);
  Mail mail;
  mail.gather(part, packed, bytes);
  co_yield mail.round();
  for (int r = 0; r < part.ranks; ++r)
    passes.put(r == part.rank ? own : unpack(mail.from(r), count, traits), sum);
}

std::size_t most_summed(std::size_t kept, std::size_t count, int ranks) {
  // Entries go to everybody only while those of the others are fewer than the elements.
  return kept + std::min(count, static_cast<std::size_t>(ranks - 1) * kept);
}

}  // namespace tersum::compressors
