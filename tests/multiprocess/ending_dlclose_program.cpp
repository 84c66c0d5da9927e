// A program that loads libtersum by hand, as plug-ins do, and unloads it with a communicator in
// use.
#include <dlfcn.h>

#include <cstdio>

#include "tersum/tersum.h"

int main(int count, char** arguments) {
  void* library = count > 1 ? ::dlopen(arguments[1], RTLD_NOW | RTLD_LOCAL) : nullptr;
  if (library == nullptr) return std::puts(::dlerror()), 1;
  const auto connect =
      reinterpret_cast<decltype(&tersum_connect)>(::dlsym(library, "tersum_connect"));
  static tersum_comm_t* comm = nullptr;  // The leak sanitizer still sees it at the exit.
  if (connect == nullptr || connect(nullptr, &comm) != TERSUM_OK) return 2;
  ::dlclose(library);
  // The communicator's threads run in its code.
  return ::dlopen(arguments[1], RTLD_NOW | RTLD_NOLOAD) != nullptr ? 7 : 3;
}
