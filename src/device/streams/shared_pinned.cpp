#include "src/device/streams/shared_pinned.hpp"

#include <cuda_runtime_api.h>
#include <fcntl.h>
#include <sys/mman.h>
#include <unistd.h>

#include <array>
#include <cstdio>
#include <filesystem>
#include <random>
#include <string>
#include <system_error>
#include <utility>

#include "cuda/core/error.hpp"
#include "src/delta/pages.hpp"

namespace tersum::runtime {
namespace {

std::string name_of_shared_file(std::uint64_t number) {
  return "tersum-pinned-" + std::to_string(number) + ".";
}

}  // namespace

std::optional<int> numa_node_of_gpu(int device) {
  const auto number = [&](cudaDeviceAttr attribute) {
    int value = 0;
    gpu::check(cudaDeviceGetAttribute(&value, attribute, device), "cudaDeviceGetAttribute");
    return static_cast<unsigned>(value);
  };
  std::array<char, 64> folder{};
  (void)std::snprintf(folder.data(), folder.size(), "/sys/bus/pci/devices/%04x:%02x:%02x.0",
                      number(cudaDevAttrPciDomainId), number(cudaDevAttrPciBusId),
                      number(cudaDevAttrPciDeviceId));
  return delta::numa_node_in(folder.data());
}

std::unique_ptr<SharedPinned> SharedPinned::make(std::size_t bytes) {
  const std::optional<int> node = numa_node_of_gpu(gpu::current_device());
  std::random_device random;
  const std::uint64_t number = std::uint64_t{random()} << 32 | random();
  const int file = ::memfd_create(name_of_shared_file(number).c_str(), MFD_CLOEXEC);
  if (file < 0) return nullptr;
  if (::ftruncate(file, static_cast<off_t>(bytes)) == 0)
    return map({number, bytes, ::getpid(), file}, node);
  ::close(file);
  return nullptr;
}

std::unique_ptr<SharedPinned> SharedPinned::open(const Handle& handle) {
  const std::string path =
      "/proc/" + std::to_string(handle.process) + "/fd/" + std::to_string(handle.descriptor);
  // In another PID namespace that path belongs to a stranger, so the name is checked first.
  std::error_code error;
  const std::string target = std::filesystem::read_symlink(path, error).string();
  if (!target.starts_with("/memfd:" + name_of_shared_file(handle.number))) return nullptr;
  const int file = ::open(path.c_str(), O_RDWR | O_CLOEXEC);
  return file < 0 ? nullptr : map({handle.number, handle.bytes, ::getpid(), file}, std::nullopt);
}

/// Takes the descriptor over.
std::unique_ptr<SharedPinned> SharedPinned::map(const Handle& own, std::optional<int> node) {
  std::unique_ptr<SharedPinned> memory(new SharedPinned(own));
  void* const pages =
      ::mmap(nullptr, own.bytes, PROT_READ | PROT_WRITE, MAP_SHARED, own.descriptor, 0);
  if (pages == MAP_FAILED) return nullptr;
  memory->on_host_ = pages;
  (void)::madvise(pages, own.bytes, MADV_DONTFORK);
  delta::place_on_node({static_cast<std::byte*>(pages), own.bytes}, node);
  memory->is_pinned_ = cudaHostRegister(pages, own.bytes, cudaHostRegisterMapped) == cudaSuccess;
  void* seen = nullptr;
  if (!memory->is_pinned_ || cudaHostGetDevicePointer(&seen, pages, 0) != cudaSuccess) {
    cudaGetLastError();
    return nullptr;
  }
  memory->on_device_ = static_cast<std::byte*>(seen);
  return memory;
}

SharedPinned::~SharedPinned() {
  close_descriptor();
  if (::getpid() != handle_.process) return;  // a forked child has no mapping, and no CUDA
  const gpu::DeviceGuard guard(device_, std::nothrow);
  if (is_pinned_ && cudaHostUnregister(on_host_) != cudaSuccess) cudaGetLastError();
  if (on_host_ != nullptr) ::munmap(on_host_, handle_.bytes);
}

void SharedPinned::close_descriptor() noexcept {
  if (handle_.descriptor >= 0) ::close(std::exchange(handle_.descriptor, -1));
}

}  // namespace tersum::runtime
