#include "src/exchange/checkpoints/checkpoint_format.hpp"

#include <algorithm>
#include <cstring>
#include <utility>

#include "compressors/state/step_buffers.hpp"
#include "compressors/wire/hash.hpp"
#include "src/base/stored_formats.hpp"
#include "src/exchange/checkpoints/saved_names.hpp"
#include "src/exchange/checkpoints/stored_shares.hpp"

namespace tersum::checkpoint {
namespace {

constexpr std::size_t kWord = sizeof(std::uint64_t);
constexpr std::uint64_t kOfHost = std::uint64_t{1} << 63;

/// The header of formats 1 and 2 is this much of today's; format 2 adds a check.
constexpr std::size_t kFirstHeaderBytes = offsetof(Header, hosts);

std::uint64_t word_at(View bytes) {
  std::uint64_t word = 0;
  std::memcpy(&word, bytes.data(), kWord);
  return word;
}

std::uint64_t hash_of(std::uint64_t seed, View bytes) {
  for (; bytes.size() >= kWord; bytes = bytes.subspan(kWord))
    seed = runtime::mix(seed, word_at(bytes));
  for (const std::byte byte : bytes) seed = runtime::mix(seed, std::to_integer<unsigned>(byte));
  return runtime::mix(seed, bytes.size());
}

/// Today's header, with the fields that lie in the first `count` of `bytes`.
Header header_from(View bytes, std::size_t count) {
  Header header;
  std::copy(bytes.begin() + kWord, bytes.begin() + static_cast<std::ptrdiff_t>(count),
            reinterpret_cast<std::byte*>(&header) + kWord);
  return header;
}

Bytes sealed(const Header& header, Bytes bytes) {
  std::memcpy(bytes.data(), &header, sizeof(header));
  const std::uint64_t check = check_of(bytes, sizeof(header));
  std::memcpy(bytes.data() + offsetof(Header, check), &check, kWord);
  return bytes;
}

/// The hash that the plan had in a release whose default slices were of this size.
std::uint64_t hash_with_slices(const ExchangePlan& plan, std::size_t mebibytes) {
  std::vector<scheduler::PlanInput> inputs;
  for (const PlannedGradient& gradient : plan.gradients) {
    const CompressorTraits& traits = gradient.method->traits();
    inputs.push_back({gradient.key, gradient.count, element_bytes(gradient.dtype),
                      gradient.position,
                      std::string(to_string(gradient.dtype)) + "|" + gradient.method->spec() +
                          (gradient.on_device() ? "|cuda" : ""),
                      traits.name == "none" ? 1 : traits.block_count});
  }
  scheduler::PlanOptions options{.slice_bytes = mebibytes << 20};
  for (const auto& run : plan.runs.buckets) options.buckets.push_back(run.size());
  const scheduler::Plan old = scheduler::plan_runs(inputs, options);
  const std::string description = "operator " + std::string(to_string(plan.op)) + ", seed " +
                                  std::to_string(plan.seed) + "\n" +
                                  scheduler::describe(inputs, old);
  return runtime::mix(old.hash, compressors::key_hash(description));
}

/// In the first releases the owner of a shard kept no residual for these methods.
bool gained_reducer_state(const Compressor& method) {
  const CompressorTraits& traits = method.traits();
  return traits.name == "fp16" || traits.name == "bf16" || traits.bias == Bias::Unbiased;
}

Bytes from_unnamed_states(Header header, View rest, const ExchangePlan& plan,
                          ExchangeMemory& memory) {
  const bool by_host =
      header.plan_hash == runtime::mix(plan.hash_without_hosts, plan.hosts.digest());
  const auto had = [&](std::size_t slices) {
    return header.plan_hash == hash_with_slices(plan, slices);
  };
  if (!by_host && header.plan_hash != plan.hash_without_hosts && !had(1) &&
      (plan.has_state || !(had(2) || had(4))))
    refuse(
        "the checkpoint has an early format that names no gradients, and it is of another plan. "
        "Load it with the gradients, compressors, slices and seed of the run that saved it, then "
        "save it again");
  header.hosts = by_host ? plan.hosts.digest() : 0;
  header.sums = plan.op == ReduceOp::Sum ? 1 : 0;
  std::size_t parts = 0;
  for (View counted = rest; !counted.empty(); ++parts) take_part(counted);
  const bool has_all_states = parts == memory.states().size();

  Bytes bytes(sizeof(header));
  for (std::size_t g = 0; g < plan.gradients.size(); ++g) {
    const PlannedGradient& gradient = plan.gradients[g];
    if (memory.state(g) == nullptr && memory.reducer_state(g) == nullptr) continue;
    append_part(bytes, std::as_bytes(std::span(gradient.key)));
    append_part(bytes, memory.state(g) != nullptr ? take_part(rest) : View());
    if (memory.reducer_state(g) == nullptr)
      append_part(bytes, {});
    else if (has_all_states || !gained_reducer_state(*gradient.method))
      append_part(bytes, take_part(rest));
    else
      append_part(bytes, compressors::SavedBuffers(1, gradient.count).bytes());
    append_part(bytes, {});
  }
  if (!rest.empty()) refuse("the checkpoint is longer than it should be", Reason::Damaged);
  return sealed(header, std::move(bytes));
}

/// Format 3 does not say which states hold no residual; today's method of that gradient does.
Bytes from_format_3(const Header& header, View rest, const ExchangePlan& plan) {
  const PlannedNames names(plan);
  Bytes bytes(sizeof(header));
  while (!rest.empty()) {
    const View key = take_part(rest);
    append_part(bytes, key);
    append_part(bytes, take_part(rest));
    append_part(bytes, take_part(rest));
    const auto* const found = names.find({reinterpret_cast<const char*>(key.data()), key.size()});
    const bool sends_changes = found != nullptr && found->method->traits().sends_changes;
    append_part(bytes, Bytes(sends_changes ? 1 : 0));
  }
  return sealed(header, std::move(bytes));
}

/// The CPU compressed the others then, rank by rank. Format 4 is older than `lean`, so with '+ef'
/// that stands for a preset which meant `qint`.
bool was_compressed_by_gpus(const Compressor& method) {
  return !is_stored_with_shares_of_cpu(method) ||
         (method.traits().name == "lean" && method.spec().ends_with("+ef"));
}

/// Format 4 says neither how many hosts kept residuals, nor of which gradients. The same hosts know.
Bytes from_format_4(View saved, const ExchangePlan& plan) {
  Header header = header_from(saved, sizeof(Header));
  const std::uint64_t digest = std::exchange(header.hosts, 0);
  const PlannedNames names(plan);
  Bytes bytes(sizeof(header));
  for (View rest = saved.subspan(sizeof(header)); !rest.empty();) {
    const View key = take_part(rest), state = take_part(rest), reducer = take_part(rest);
    const View known = take_part(rest);
    for (const View part : {key, state, reducer}) append_part(bytes, part);
    const auto* const found = names.find({reinterpret_cast<const char*>(key.data()), key.size()});
    const bool may_be_shared = digest != 0 && known.empty() && !state.empty();
    if (may_be_shared && digest != plan.hosts.digest())
      refuse(
          "the GPUs of a host share their residuals, and this checkpoint is of an earlier release. "
          "Load it with the same ranks on each host, then save it again",
          Reason::SharedResiduals);
    if (may_be_shared && found != nullptr && plan.is_summed_by_gpus(*found) &&
        was_compressed_by_gpus(*found->method)) {
      header.hosts = static_cast<std::uint64_t>(plan.hosts.hosts());
      append_kind(bytes, Kind::HostResidual);
    } else {
      append_kind(bytes, known.empty() ? Kind::RankResidual : Kind::NoResidual);
    }
  }
  return sealed(header, std::move(bytes));
}

[[noreturn]] void refuse_cut_off() {
  refuse("the checkpoint is cut off", Reason::Damaged);
}

/// Refuses newer formats, and bytes that are no checkpoint.
int format_of(View bytes) {
  stored::require_within_limit("load: the checkpoint", bytes.size());
  const auto format = stored::version_of(bytes, "tersumc", kFormat, "load: the checkpoint");
  if (bytes.size() < kFirstHeaderBytes) refuse_cut_off();
  if (!format) refuse("this is no checkpoint of an exchange", Reason::NoCheckpoint);
  return *format;
}

std::size_t header_bytes_of(int format) {
  return format >= 3 ? sizeof(Header) : kFirstHeaderBytes + (format == 2 ? kWord : 0);
}

}  // namespace

void refuse(const std::string& what, Reason reason) {
  throw CheckpointError(reason, "load: " + what);
}

std::uint64_t check_of(View bytes, std::size_t header_bytes) {
  const View fields = bytes.first(header_bytes - kWord);
  Bytes header(fields.begin(), fields.end());
  header.resize(header_bytes);
  return hash_of(hash_of(0, header), bytes.subspan(header_bytes));
}

void require_intact(View bytes, std::size_t header_bytes) {
  if (bytes.size() < header_bytes) refuse_cut_off();
  if (word_at(bytes.subspan(header_bytes - kWord)) != check_of(bytes, header_bytes))
    refuse("the checkpoint is damaged: its bytes are not those that were saved", Reason::Damaged);
}

View take_part(View& rest) {
  if (rest.size() < kWord || rest.size() - kWord < word_at(rest)) refuse_cut_off();
  const View part = rest.subspan(kWord, word_at(rest));
  rest = rest.subspan(kWord + part.size());
  return part;
}

void append_part(Bytes& to, View part) {
  const std::uint64_t length = part.size();
  const View head = std::as_bytes(std::span(&length, 1));
  to.insert(to.end(), head.begin(), head.end());
  to.insert(to.end(), part.begin(), part.end());
}

Kind take_kind(View& rest) {
  if (rest.size() < kWord || word_at(rest) != kOfHost)
    return take_part(rest).empty() ? Kind::RankResidual : Kind::NoResidual;
  rest = rest.subspan(kWord);
  return Kind::HostResidual;
}

void append_kind(Bytes& to, Kind kind) {
  if (kind != Kind::HostResidual) return append_part(to, Bytes(kind == Kind::NoResidual ? 1 : 0));
  const View word = std::as_bytes(std::span(&kOfHost, 1));
  to.insert(to.end(), word.begin(), word.end());
}

Saved::Saved(View bytes) : format(format_of(bytes)) {
  const std::size_t header_bytes = header_bytes_of(format);
  if (format >= 2) require_intact(bytes, header_bytes);
  header = header_from(bytes, format >= 3 ? sizeof(Header) : kFirstHeaderBytes);
  for (View rest = bytes.subspan(header_bytes); !rest.empty();) {
    if (format < 3) {
      has_state = !take_part(rest).empty() || has_state;
      continue;
    }
    const View key = take_part(rest), state = take_part(rest), reducer = take_part(rest);
    const Kind kind = format == 3 ? Kind::RankResidual : take_kind(rest);
    const bool of_host = kind == Kind::HostResidual;
    if (of_host && (header.hosts == 0 || header.hosts > header.size))
      refuse("the checkpoint has residuals of hosts, but no such number of hosts", Reason::Damaged);
    has_state = has_state || !state.empty() || !reducer.empty();
    gradients[{reinterpret_cast<const char*>(key.data()), key.size()}] = {
        state, reducer, kind != Kind::NoResidual, of_host};
  }
}

std::optional<Bytes> upgrade(View bytes, const ExchangePlan& plan, ExchangeMemory& memory) {
  const int format = format_of(bytes);
  if (format == kFormat) return std::nullopt;
  const Header header = Saved(bytes).header;
  const View parts = bytes.subspan(header_bytes_of(format));
  if (format == 4) return from_format_4(bytes, plan);
  if (format == 3) return from_format_4(from_format_3(header, parts, plan), plan);
  return from_format_4(from_unnamed_states(header, parts, plan, memory), plan);
}

}  // namespace tersum::checkpoint
