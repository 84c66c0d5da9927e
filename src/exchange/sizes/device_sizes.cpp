// tests/simgpu/test_memory_bound.py holds these sizes against what the simulated GPU has counted.
#include "src/exchange/sizes/device_sizes.hpp"

#include <cmath>
#include <string>
#include <string_view>

#include "compressors/wire/lean_format.hpp"
#include "compressors/wire/payload.hpp"

namespace tersum::runtime {
namespace {

constexpr double kGpuPage = kGpuPageBytes;
/// The bytes for an element in flight that serve any compressor: its fp32 value and its payloads.
constexpr double kAnyElement = 7;
/// Beyond so many hosts, each further one adds a payload for each element that is being decoded.
constexpr double kFewHosts = 8, kAnyPayload = 1.2;
/// On one host, kernels that wait for their peers need so much for each GPU.
constexpr double kPeerQueues = 64 << 20;

double in_pages(double bytes) {
  return std::ceil(bytes / kGpuPage) * kGpuPage;
}

/// Returns how many elements of the load have so many bytes, but no more than it has.
double elements_in(const DeviceLoad& load, double bytes) {
  return static_cast<double>(load.elements) *
         std::min(1.0, bytes / static_cast<double>(load.bytes));
}

/// Returns the bytes by which a slice or a share may be larger, because no tile of rows is cut.
double tile_bytes(const DeviceLoad& load, const Compressor& compressor) {
  const std::size_t rows =
      load.has_rules ? compressors::lean::kTileRows : compressor.traits().tile_rows;
  const double element = static_cast<double>(load.bytes) / static_cast<double>(load.elements);
  return 1.5 * static_cast<double>(rows) * static_cast<double>(load.longest_row) * element;
}

double bound_for_any_compressor(const DeviceLoad& load, const Compressor& compressor) {
  const double slice = static_cast<double>(load.sizes.slice_bytes) + tile_bytes(load, compressor);
  const double further_hosts = std::max(0.0, static_cast<double>(load.hosts) - kFewHosts);
  return kAnyElement * elements_in(load, static_cast<double>(load.sizes.credit_bytes) + slice) +
         kAnyPayload * further_hosts * elements_in(load, slice) + (kSliceStreams + 2) * kGpuPage;
}

/// Returns the scratch memory of one stream, in which `count` elements cross the link.
double scratch_between_hosts(const DeviceLoad& load, const Compressor& compressor, double count) {
  const double values = sizeof(float) * count;
  if (compressor.traits().name == "none") {  // Without an owner it needs no payloads.
    const double element = static_cast<double>(load.bytes) / static_cast<double>(load.elements);
    return load.has_owners ? values + element * count + compressors::kHeaderBytes : 0;
  }
  const auto hosts = static_cast<double>(load.hosts);
  const auto elements = static_cast<std::size_t>(count);
  const auto row = static_cast<std::uint32_t>(std::min<std::uint64_t>(load.longest_row, elements));
  const auto payload = static_cast<double>(compressor.payload_room(elements, row));
  const bool swaps =
      compressors::lean::swaps_payloads(compressor.traits(), static_cast<int>(load.hosts));
  // Only lean decodes all payloads in one kernel, and not for float64. It needs fp32 values only
  // for a sum that it encodes again, which is this host's share.
  const bool is_fused =
      compressor.traits().name == "lean" && load.bytes <= sizeof(float) * load.elements;
  if (load.has_owners || swaps) return is_fused ? hosts * payload : values + payload;
  const double share = count / hosts + elements_in(load, tile_bytes(load, compressor));
  return (is_fused ? sizeof(float) * std::min(count, share) : values) + 2 * payload / hosts;
}

double bytes_between_hosts(const DeviceLoad& load, const Compressor& compressor) {
  const auto slice = static_cast<double>(load.sizes.slice_bytes);
  const auto holders = static_cast<double>(load.fewest_on_host);
  const double share =  // of a slice, for one holder
      (load.has_owners ? slice : slice / holders) + tile_bytes(load, compressor);
  const double own = static_cast<double>(load.bytes) / holders;
  const double shard = static_cast<double>(load.bytes) / static_cast<double>(load.ranks);
  const double largest = load.has_owners ? shard : own;
  const double count = std::ceil(elements_in(load, std::min(share, largest)));
  const double scratch = kSliceStreams * in_pages(scratch_between_hosts(load, compressor, count));
  if (load.most_on_host == 1) return scratch;
  // A holder keeps the fp32 sums of its host for all slices in flight. A slice may start while any
  // credit is left, so uneven ones let one more in.
  const double charge = std::max(slice / 2, share);
  const double slices = std::ceil(static_cast<double>(load.sizes.credit_bytes) / charge) + 1;
  return scratch + in_pages(sizeof(float) * elements_in(load, std::min(own, slices * share)));
}

}  // namespace

SliceSizes device_slice_sizes(SliceSizes given, bool is_one_host) noexcept {
  if (given.slice_bytes == 0) given.slice_bytes = std::size_t{is_one_host ? 32U : 16U} << 20;
  if (given.credit_bytes == 0) given.credit_bytes = std::size_t{is_one_host ? 256U : 64U} << 20;
  return given;
}

std::uint64_t device_buffer_bytes(const DeviceLoad& load, const Compressor& compressor) {
  if (load.bytes == 0 || load.elements == 0) return 0;
  const auto outbox = static_cast<double>(outbox_bytes(load.sizes.credit_bytes));
  double bytes = bound_for_any_compressor(load, compressor);
  if (load.hosts == 1) {  // There only all-reduces go from GPU to GPU.
    if (!load.has_owners) bytes += std::max(outbox, kPeerQueues * static_cast<double>(load.ranks));
    return static_cast<std::uint64_t>(bytes);
  }
  const std::string_view name = compressor.traits().name;
  const bool is_known = name == "lean" || name == "qint" || name == "none";
  if (is_known && !load.has_rules && !compressor.make_state(1))
    bytes = bytes_between_hosts(load, compressor) + kGpuPage;
  if (load.most_on_host > 1) bytes += outbox + kGpuPage;
  return static_cast<std::uint64_t>(bytes);
}

std::uint64_t device_state_bytes(const Compressor& compressor, std::uint64_t elements) {
  // An element and its sum each have a residual for this step, and one for the next.
  constexpr std::uint64_t kResiduals = 4 * sizeof(float);
  const auto reducer = compressor.reducer();
  const bool has_state = compressor.traits().aggregation == Aggregation::Rounds ||
                         compressor.make_state(1) || (reducer && reducer->make_state(1));
  if (!has_state) return 0;
  const bool keeps_more =
      compressor.traits().sends_changes || compressor.spec().contains("momentum");
  return kResiduals * elements * (keeps_more ? 2 : 1);
}

}  // namespace tersum::runtime
