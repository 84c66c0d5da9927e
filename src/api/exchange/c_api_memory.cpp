// C interface: memory for gradients.
#include <cstring>
#include <memory>

#include "src/api/c_api.hpp"
#include "src/exchange/momentum/arrays.hpp"

struct tersum_memory {
  std::shared_ptr<std::byte> data;
};

int tersum_memory_create(size_t bytes, int on_device, void** data, tersum_memory_t** memory) {
  using namespace tersum;
  return c_api::guarded([&] {
    auto& first = c_api::required(data, "data");
    auto& result = c_api::required(memory, "memory");
    result = new tersum_memory{on_device != 0 ? runtime::allocate_on_device(bytes)
                                              : runtime::allocate_on_host(bytes)};
    first = result->data.get();
  });
}

int tersum_memory_copy(void* to, const void* from, size_t bytes, void* stream, int waits) {
  using namespace tersum;
  return c_api::guarded([&] {
    if (bytes == 0) return;
    if (to == nullptr || from == nullptr) throw Error(Code::InvalidArgument, "to or from is NULL");
    if (stream != nullptr)
      runtime::copy_in_stream(to, from, bytes, Stream{stream}, waits != 0);
    else
      std::memcpy(to, from, bytes);
  });
}

int tersum_memory_destroy(tersum_memory_t* memory) {
  return tersum::c_api::guarded([&] { delete memory; });
}
