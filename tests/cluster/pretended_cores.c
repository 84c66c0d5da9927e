// Pretends a machine of 64 cores without control groups, for LD_PRELOAD. The process may use
// OWN_CORES of them, and all other processes LAUNCHERS_CORES.
#include <dlfcn.h>
#include <sched.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

int get_nprocs(void) {
  return 64;
}

int sched_getaffinity(pid_t pid, size_t size, cpu_set_t* set) {
  const char* const cores = getenv(pid == 0 ? "OWN_CORES" : "LAUNCHERS_CORES");
  memset(set, 0, size);
  for (size_t core = strtoul(cores ? cores : "64", nullptr, 10); core-- > 0;)
    CPU_SET_S(core, size, set);
  return 0;
}

static FILE* open_with(const char* function, const char* path, const char* mode) {
  FILE* (*real)(const char*, const char*) = nullptr;
  *(void**)&real = dlsym(RTLD_NEXT, function);
  return strstr(path, "/sys/fs/cgroup/") == path ? nullptr : real(path, mode);
}

// Builds of libstdc++ differ in which of these two they call.
FILE* fopen(const char* path, const char* mode) {
  return open_with("fopen", path, mode);
}

FILE* fopen64(const char* path, const char* mode) {
  return open_with("fopen64", path, mode);
}
