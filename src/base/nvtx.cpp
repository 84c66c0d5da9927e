#include "src/base/nvtx.hpp"

#if TERSUM_HAS_NVTX
#include <nvtx3/nvToolsExt.h>
#endif

namespace tersum {

#if TERSUM_HAS_NVTX

namespace {

/// Null unless a profiler has injected itself.
nvtxDomainHandle_t domain() noexcept {
  static nvtxDomainHandle_t made = nvtxDomainCreateA("tersum");
  return made;
}

}  // namespace

bool NvtxRange::is_recorded() noexcept {
  return domain() != nullptr;
}

void NvtxRange::begin(const std::string& name) noexcept {
  end();
  nvtxEventAttributes_t attributes{};
  attributes.version = NVTX_VERSION;
  attributes.size = sizeof(attributes);
  attributes.messageType = NVTX_MESSAGE_TYPE_ASCII;
  attributes.message.ascii = name.c_str();
  id_ = nvtxDomainRangeStartEx(domain(), &attributes);
  is_open_ = true;
}

void NvtxRange::end() noexcept {
  if (is_open_) nvtxDomainRangeEnd(domain(), id_);
  is_open_ = false;
}

#else

bool NvtxRange::is_recorded() noexcept {
  return false;
}

void NvtxRange::begin(const std::string& /*name*/) noexcept {
  is_open_ = true;
}

void NvtxRange::end() noexcept {
  id_ = 0;
  is_open_ = false;
}

#endif

}  // namespace tersum
