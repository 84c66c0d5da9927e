#include "compressors/methods/selecting_method.hpp"

#include <algorithm>
#include <cmath>
#include <limits>

#include "compressors/selection/largest.hpp"
#include "compressors/wire/body_reader.hpp"
#include "compressors/wire/index_code.hpp"

namespace tersum::compressors {
namespace {

/// A number of elements that a gradient of `count` can have.
bool take_kept(BodyReader& body, std::size_t count, std::uint32_t& kept) {
  return body.take(kept) && kept <= count;
}

bool take_indices(BodyReader& body, std::size_t count, std::size_t kept, Positions& positions) {
  const IndexCode code(count, kept);
  std::span<const std::byte> bytes;
  return body.take(code.bytes(), bytes) && code.read(bytes, positions);
}

}  // namespace

void Selected::group_by_sign(std::span<const Element> chosen, float value) {
  groups[0].value = value;
  groups[1].value = -value;
  for (const Element& one : chosen)
    groups[std::signbit(one.value) ? 1 : 0].positions.push_back(one.position);
}

Selected::Group Selected::as_mean(std::span<const Element> chosen) {
  if (chosen.empty()) return {};
  double sum = 0;
  for (const Element& one : chosen) sum += static_cast<double>(one.value);
  return {positions_of(chosen), static_cast<float>(sum / static_cast<double>(chosen.size()))};
}

SelectingMethod::Most SelectingMethod::room(std::size_t count) const {
  Most all = most(count);
  all.exact = std::min(count, std::max(all.exact, count / 64 + 1));
  all.group = std::min(count, all.group);
  return all;
}

std::size_t SelectingMethod::max_payload_bytes(std::size_t count) const {
  const Most all = room(count);
  return kHeaderBytes + sizeof(std::uint32_t) + all.exact * sizeof(float) +
         IndexCode::most_bytes(count, all.exact) +
         groups_ *
             (sizeof(std::uint32_t) + sizeof(float) + IndexCode::most_bytes(count, all.group));
}

PassLimits SelectingMethod::limits(std::size_t count) const {
  const Most all = room(count);
  return {all.exact + std::min(count, groups_ * all.group)};
}

Rounds SelectingMethod::encode(Encoding& call) const {
  const std::size_t count = call.x.size();
  if (count > std::numeric_limits<std::uint32_t>::max()) {
    throw Error(Code::Unsupported,
                spec() + ": more than 2^32 - 1 elements; cut the gradient into smaller ones");
  }
  Tally whole;
  call.passes.tally(call.x, terms_, 0, whole);
  while (call.passes.are_pending()) co_yield kWaitForPasses;
  Selected selected;
  if (whole[Term::Nonfinite] > 0) {
    call.passes.choose(call.x, ByThreshold{HUGE_VALF, room(count).exact}, selected.exact);
    while (call.passes.are_pending()) co_yield kWaitForPasses;
  } else if (count > 0) {
    for (Rounds rounds = select(call, whole, selected); rounds.next();) co_yield rounds.round();
  }
  call.payload = call.payload.first(write(count, selected, call.payload));
}

void SelectingMethod::choose_about(const Encoding& call, float threshold, std::size_t reaching,
                                   std::size_t k, Entries& chosen) {
  if (2 * reaching < k || reaching > 2 * k) return call.passes.choose(call.x, ByRank{k}, chosen);
  call.passes.choose(call.x, ByThreshold{threshold, reaching}, chosen);
}

std::size_t SelectingMethod::write(std::size_t count, const Selected& selected,
                                   std::span<std::byte> payload) const {
  const std::size_t most_bytes = max_payload_bytes(count) - kHeaderBytes;
  std::byte* const body = begin_payload(traits(), 0, count, most_bytes, payload).data();
  std::byte* out = body;
  const auto put = [&](auto value) {
    store(out, 0, value);
    out += sizeof value;
  };
  const auto put_indices = [&](const Positions& positions) {
    const IndexCode code(count, positions.size());
    code.write(positions, out);
    out += code.bytes();
  };
  put(static_cast<std::uint32_t>(selected.exact.size()));
  for (const Element& one : selected.exact) put(one.value);
  put_indices(positions_of(selected.exact));
  for (std::size_t g = 0; g < groups_; ++g) {
    const auto& group = selected.groups[g];
    put(static_cast<std::uint32_t>(group.positions.size()));
    if (group.positions.empty()) continue;
    put(group.value);
    put_indices(group.positions);
  }
  const auto bytes = static_cast<std::size_t>(out - body);
  begin_payload(traits(), 0, count, bytes, payload);
  return kHeaderBytes + bytes;
}

SelectingMethod::Reader SelectingMethod::open(std::span<const std::byte> payload,
                                              const SliceContext&, std::size_t count) const {
  const std::size_t bytes = payload.size() < kHeaderBytes ? 0 : payload.size() - kHeaderBytes;
  BodyReader body(checked_body(traits(), 0, count, bytes, payload));
  Reader reader;
  std::uint32_t kept = 0;
  std::span<const std::byte> values;
  bool good = take_kept(body, count, kept) && body.take(kept * sizeof(float), values) &&
              take_indices(body, count, kept, reader.positions_);
  for (std::size_t i = 0; good && i < kept; ++i) {
    reader.values_.push_back(load<float>(values.data(), i));
  }
  for (std::size_t g = 0; good && g < groups_; ++g) {
    float value = 0;
    good = take_kept(body, count, kept);
    if (!good || kept == 0) continue;
    good = body.take(value) && take_indices(body, count, kept, reader.positions_);
    reader.values_.resize(reader.positions_.size(), value);
  }
  if (!good || !body.empty()) {
    refuse_payload(traits(), "the numbers of elements and their indices do not fit the body");
  }
  return reader;
}

std::size_t SelectingMethod::value_count(std::span<const std::byte> body, std::size_t) const {
  return load<std::uint32_t>(body.data());
}

std::size_t SelectingMethod::compress(std::span<const float> input, const SliceContext& context,
                                      CompressorState*, std::span<std::byte> payload) const {
  return encode_on_host(input, input.data(), context, payload);
}

}  // namespace tersum::compressors
