// Builds without CUDA: no memory is device memory, so nobody asks for collectives on it.
#include "src/collectives/device_collectives.hpp"
#include "src/delta/site.hpp"
#include "src/engine/stream_wait.hpp"
#include "src/exchange/device_gradients.hpp"
#include "src/exchange/momentum/arrays.hpp"
#include "src/named/named_device.hpp"
#include "src/sync/model_memory.hpp"

namespace tersum::runtime {
namespace {

[[noreturn]] void refuse_device_memory() {
  throw Error(Code::Unsupported,
              "this build has no support for device memory, because it found no CUDA toolkit of "
              "12.5 or newer, or TERSUM_CUDA was OFF. Install the toolkit (PyTorch's wheels have "
              "no nvcc), and build again: "
              "pip install . --config-settings cmake.define.TERSUM_CUDA=ON");
}

}  // namespace

bool is_device_memory(const void*) noexcept {
  return false;
}

bool is_known_device_memory(const void*) noexcept {
  return false;
}

std::shared_ptr<DevicePools> make_device_pools() {
  return nullptr;
}

std::shared_ptr<DeviceCollectives> open_device_collectives(CommunicatorState&, bool) {
  refuse_device_memory();
}

std::shared_ptr<DeviceCollectives> open_device_messages(CommunicatorState&) {
  refuse_device_memory();
}

std::shared_ptr<DeviceCollectives> open_device_compressed(CommunicatorState&) {
  refuse_device_memory();
}

void hold_until(Stream, WorkState&) {
  refuse_device_memory();
}

void guard_stream(Stream, WorkState&, std::function<void(const Status&)>) {
  refuse_device_memory();
}

Stream create_stream() {
  refuse_device_memory();
}

bool has_nvlink(int /*device*/, int /*other*/) {
  refuse_device_memory();
}

bool has_device_form(const Compressor&) {
  return false;
}

std::size_t device_form_bytes(const Compressor&, std::size_t) {
  refuse_device_memory();
}

std::unique_ptr<DeviceGradients> open_device_gradients(Session&, std::shared_ptr<Group>) {
  refuse_device_memory();
}

std::shared_ptr<std::byte> allocate_on_device(std::size_t /*bytes*/) {
  refuse_device_memory();
}

void copy_in_stream(void*, const void*, std::size_t /*bytes*/, Stream, bool /*waits*/) {
  refuse_device_memory();
}

void report_device_reads_to(std::atomic<std::chrono::steady_clock::time_point>*) noexcept {}

std::shared_ptr<NamedDevice> open_named_device(const std::shared_ptr<Session>&,
                                               std::shared_ptr<Group>, Stream) {
  refuse_device_memory();
}

void copy_named_result(void*, std::shared_ptr<void>, std::size_t /*bytes*/, Stream) {
  refuse_device_memory();
}

std::unique_ptr<ArrayPasses> passes_on_device() {
  refuse_device_memory();
}

}  // namespace tersum::runtime

auto tersum::delta::open_device_site(const CommunicatorState&, const DeltaMemory&, std::size_t)
    -> std::shared_ptr<Site> {
  runtime::refuse_device_memory();
}

std::shared_ptr<std::byte> tersum::delta::pin_pages(std::size_t /*bytes*/) {
  runtime::refuse_device_memory();
}

std::uint64_t tersum::delta::free_device_memory() {
  runtime::refuse_device_memory();
}

bool tersum::sync::has_device_memory() noexcept {
  return false;
}

auto tersum::sync::make_device_memory(std::span<const void* const>)
    -> std::unique_ptr<ModelMemory> {
  runtime::refuse_device_memory();
}
