// Stands in for libcuda.so.1. It says that one buffer is GPU memory, and knows no other.
const void* gpu_memory;

// NOLINTNEXTLINE(readability-identifier-naming): CUDA's name
int cuPointerGetAttributes(unsigned count, const int* attributes, void** values, const void* data) {
  enum { kMemoryType = 2, kDevice = 2 };
  if (count != 1 || attributes[0] != kMemoryType) return 1;
  *(unsigned*)values[0] = data == gpu_memory ? kDevice : 0;
  return 0;
}
